"""Loads the stored state of tables and views into the process of a command, for an edit, a resize, a restore or an undo.

`states` reads and checks a state, and `loader` makes running stages of it, in any number of tasks. `snapshots` chooses
the views that continue a snapshot.
"""
