"""Data formats: Avro, columns and Arrow, Kafka's record batches, the versions of stored data, and the texts that users type."""
