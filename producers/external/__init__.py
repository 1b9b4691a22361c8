"""The copier, which converts the records of an external topic to events, and writes them exactly once to a topic of fluvial.

The external topic, which another system owns, is called the source, and fluvial's topic the copy. `copier` runs the transactions.
`conversion` converts each batch: it decodes records to documents, one for each event, and finds the declared fields in these.
"""
