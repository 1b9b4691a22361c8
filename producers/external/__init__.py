"""The copier, which converts the records of an external topic to events, and writes them exactly once to a topic of fluvial.

`copier` runs the transactions. `conversion` converts each batch: it decodes records to documents, and finds the declared fields
in these.
"""
