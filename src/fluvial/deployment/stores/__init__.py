"""Notice when Kafka and Cassandra no longer fit together, because one of them was lost, recreated or restored from a backup."""
