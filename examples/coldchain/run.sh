set -e
fluvial init --quiet
python generate.py temperatures.ndjson
fluvial import fridges fridges.csv
fluvial import temperatures temperatures.ndjson
fluvial run --until-caught-up
fluvial query fridge_day dairy --key fish --key vaccines --from 2026-06-01 --to 2026-06-02
fluvial query too_warm
fluvial alerts list
fluvial query silent fish
