"""Avro, columns and Arrow, and the texts that users type."""
