"""Stored data: sessions of Cassandra, archives, and the log that Kafka and an archive form together."""
