"""The passes of the planner, one in each file. `fluvial.plan.planner` has their order."""
