"""Rules that replace a node with cheaper ones. `fluvial.stream_apps.plan.views.stages` has their order.

A rule returns a node with the same rows, columns and traits, or the node that it was given.
"""
