"""The planner's passes that add Python functions, views and result schemas to the catalog.

`fluvial.stream_apps.plan.planner` has their order.
"""
