"""The passes that add tables and views to a deployment's plan. `fluvial.stream_apps.plan.planner` has their order."""
