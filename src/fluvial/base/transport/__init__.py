"""The clients of Kafka and of the schema registry, and the records that processes keep in Kafka for one another."""
