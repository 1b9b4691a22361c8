"""The worker: it fetches batches, passes them through the operators of each partition, and publishes their output."""
