"""What all other folders build on: formats, the clients of Kafka and Cassandra, archives, and queries of result tables."""
