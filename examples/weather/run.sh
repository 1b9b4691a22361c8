set -e
fluvial init --quiet
python generate.py observations.ndjson
fluvial import observations observations.ndjson
fluvial run --until-caught-up
fluvial query station_hour airport --from 2026-07-14T12:00Z --to 2026-07-14T15:00Z --columns window_start,observations,temperature,humidity,gust,direction
fluvial query fleet_hour --from 2026-07-14T12:00Z --to 2026-07-14T15:00Z --columns window_start,stations,temperature,hottest
fluvial query station_latest airport
