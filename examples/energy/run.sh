set -e
fluvial init --quiet
fluvial import meters meters.csv
python generate.py readings.ndjson
fluvial import meter.readings readings.ndjson
fluvial run --until-caught-up
fluvial query meter_day flat-1 --from 2026-03-27 --to 2026-04-03 --order oldest --columns window_start,hours,used,peak
fluvial query meter_month flat-1 --from 2026-03-01 --to 2026-05-01 --order oldest --columns window_start,days,used,peak
fluvial import meters moves.csv
fluvial run --until-caught-up
fluvial query building_day north --key annex --key south --from 2026-03-29 --to 2026-04-02 --order oldest --columns building,used
