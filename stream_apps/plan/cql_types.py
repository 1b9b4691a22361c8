"""Maps the Avro type of a field to the CQL type of the Cassandra column that stores it."""

from collections.abc import Mapping
from typing import Any

from fluvial.errors import ProvisioningError

_CQL_TYPES = {
    "string": "text",
    "bytes": "blob",
    "boolean": "boolean",
    "int": "int",
    "long": "bigint",
    "float": "float",
    "double": "double",
}
_LOGICAL = {"timestamp-millis": "timestamp", "date": "date"}


def cql_type(avro: Any) -> str:
    """Return the CQL type for an Avro type; nullable types use their other branch.

    Raises:
        ProvisioningError: there is none.
    """
    if isinstance(avro, list):
        rest = [b for b in avro if b != "null"]
        if len(rest) == 1:
            return cql_type(rest[0])
    elif isinstance(avro, Mapping):
        if avro.get("logicalType") in _LOGICAL:
            return _LOGICAL[avro["logicalType"]]
        if avro["type"] == "array":
            return f"frozen<list<{cql_type(avro['items'])}>>"
        if avro["type"] == "enum":
            return "text"
        if avro["type"] == "fixed":
            return "blob"
        return cql_type(avro["type"])
    elif avro in _CQL_TYPES:
        return _CQL_TYPES[avro]
    raise ProvisioningError(
        f"there is no CQL type for the Avro type {avro}", hint="use a plain type in the event's schema"
    )
