"""The shipped schemas: Avro events, CQL tables, and the Protobuf messages with their generated code."""

from fluvial._released import locate_released_modules

__path__.append(locate_released_modules(__name__))
