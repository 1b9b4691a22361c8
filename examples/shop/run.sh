set -e
python generate.py
fluvial init --quiet
fluvial run --until-caught-up
fluvial query store_day Hamburg --from 2026-03-01 --to 2026-03-06 --order oldest --columns window_start,orders,revenue
fluvial query unpaid_orders Hamburg --from 2026-03-03 --to 2026-03-04 --order oldest --columns window_start,order_id,total
fluvial query stock_value Hamburg
