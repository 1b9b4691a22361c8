"""Runs the nodes of a plan. `runner` has the protocol, and `factory` lists the runner of each kind of node."""
