"""The shipped schemas: Avro events, CQL tables, and the Protobuf messages with their generated code."""
