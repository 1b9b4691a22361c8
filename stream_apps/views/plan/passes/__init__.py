"""The passes that add tables and views to a deployment's plan. `fluvial.plan.planner` has their order."""
