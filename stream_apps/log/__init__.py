"""Reads the records of a topic again, for rebuilds, audits and erasures.

`bounds` finds out which offsets Kafka has, and `sources` reads ranges of records from Kafka or from the archive.
"""
