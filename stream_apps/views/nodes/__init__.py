"""Runs the nodes of a plan. `runner` has the protocol, and `factory` lists the runner of each kind of node.

A runner gets the changes of its node's inputs at each refresh, and returns the changes of its output. It is dirty while it has
changes whose effect it has not passed on. The package `storage` explains scopes, positions and regions. The classes of the nodes
are in `fluvial.stream_apps.plan.views.nodes`.
"""
