set -e
fluvial init --quiet
python generate.py states.ndjson
fluvial import states states.ndjson
fluvial run --until-caught-up
fluvial query state_hour press --from 2026-03-28T00:00Z --to 2026-03-28T07:00Z --order oldest
fluvial query state_shift press --from 2026-03-28T14:00Z --to 2026-03-29T06:00Z --order oldest
