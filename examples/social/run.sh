set -e
fluvial init --quiet
python generate.py posts.ndjson
fluvial import chat.posts posts.ndjson
fluvial run --until-caught-up
fluvial query tag_hour --key news --key sale --key trains --from 2026-05-04T13:00Z --to 2026-05-04T15:00Z --columns window_start,posts,authors,sentiment,negative
fluvial query trends --from 2026-05-04T13:00Z --to 2026-05-04T16:00Z --columns window_start,trends,trends_values
