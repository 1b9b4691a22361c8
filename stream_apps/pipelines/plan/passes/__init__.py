"""The passes that plan pipelines, one in each file. `fluvial.plan.planner` has their order."""
