"""The columnar Avro codec, and how the types and rules of SQL tables are stored in Avro schemas."""
