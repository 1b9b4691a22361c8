"""Passes changes through the nodes of one view in one partition. It knows nothing of Kafka or epochs.

Begin with `dataflow`. A channel is a source of input: the table, an exchange, or another view. A place is the topic in whose
partitions a node runs: the topic of a table, or the shuffle topic.
"""
