"""The rows of a view in its result topic and in Cassandra."""
