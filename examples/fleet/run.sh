set -e
fluvial init --quiet
python generate.py positions.ndjson
fluvial import positions positions.ndjson
fluvial run --until-caught-up
fluvial query trips van-1 --from 2026-05-04 --to 2026-05-05 --order oldest
fluvial query vehicle_day van-1 --key van-2 --key van-3 --from 2026-05-04 --to 2026-05-05
