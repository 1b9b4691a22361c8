"""The columnar Avro codec, and the client of the schema registry."""
