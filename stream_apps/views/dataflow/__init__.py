"""Passes changes through the nodes of one view in one partition. It knows nothing of Kafka or epochs. Begin with `dataflow`."""
