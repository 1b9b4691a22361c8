"""Runs the nodes of a plan: `mapping` those without a state, and the other modules those that are `stateful`."""
