"""The passes that plan pipelines, one in each file. `fluvial.stream_apps.plan.planner` has their order."""
