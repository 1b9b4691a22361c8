"""Protobuf types for the producers of tests."""

from collections.abc import Mapping
from typing import Any

from google.protobuf import descriptor_pool

from fluvial.producers.external.protobuf_schemas import compile_schema


def compile_file(schema: str, imports: Mapping[str, str]) -> Any:
    """Return the file descriptor that generated code would have."""
    pool = descriptor_pool.DescriptorPool()
    files = [pool.AddSerializedFile(file.SerializeToString()) for file in compile_schema(schema, imports).files]
    return files[-1]
