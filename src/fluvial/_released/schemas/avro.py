"""Released import path of `fluvial.avro.schema`."""

from fluvial.avro.schema import SCHEMA_DIR, load_schema

__all__ = ["SCHEMA_DIR", "load_schema"]
