"""What an edited declaration does to stored values.

An edit acts like ``ALTER TABLE`` at the end of the log: earlier records count as they were declared then, and their rows are
converted. So it does not matter which of them a worker has stored. `fluvial plan` runs the same conversion, and counts.
"""
