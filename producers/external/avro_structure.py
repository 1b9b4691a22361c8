"""Checks the structure of Avro data whose schema the compiled `StructureCheck` cannot take, such as a recursive one. Pure.

fastavro trusts its input: a few bytes can make it overflow the stack, or build a list of billions of nulls. So `avro_format` runs
this check before it lets fastavro read a record of an external topic.
"""

from typing import Any

import fastavro

from fluvial.base.formats.columnar.records import Spans
from fluvial.errors import SchemaError

# How deeply records, arrays, maps and unions may be nested.
MAX_NESTING = 300
# Nulls and empty records take no bytes, so the size of a datum alone does not limit the work.
MAX_VALUES_PER_BYTE = 1_000
_WIDTHS = {"null": 0, "boolean": 1, "float": 4, "double": 8}


class InterpretedCheck:
    """Finds the damaged or excessively large data of one writer schema, by walking through each datum in Python.

    Raises:
        SchemaError: the schema is invalid.
    """

    def __init__(self, schema: Any) -> None:
        self._named_types: dict[str, Any] = {}
        try:
            self._schema = fastavro.parse_schema(schema, self._named_types)
        except Exception as e:  # noqa: BLE001 — fastavro passes on any exception
            raise SchemaError(f"invalid Avro schema: {type(e).__name__}: {e}", hint="correct the schema") from None

    def find_errors(self, data: Spans) -> dict[int, tuple[str, str]]:
        """Return the type and message of each error, by row. The data must not begin with Confluent's schema id."""
        errors = {}
        for row, datum in enumerate(data.tolist()):
            try:
                _Cursor(datum or b"", self._named_types).skip_datum(self._schema)
            except (ValueError, TypeError) as e:
                errors[row] = ("BadValue", str(e))
        return errors


class _Cursor:
    """A position in one datum. Its methods raise `ValueError` if that is damaged."""

    def __init__(self, datum: bytes, named_types: dict[str, Any]) -> None:
        self._datum = datum
        self._named_types = named_types
        self._at = 0
        self._values = 0

    def skip_datum(self, schema: Any) -> None:
        self._skip_value(schema, 0)
        if self._at < len(self._datum):
            raise ValueError("there are bytes after the end of the value")

    def _skip_value(self, node: Any, depth: int) -> None:
        self._values += 1
        if depth > MAX_NESTING or self._values > MAX_VALUES_PER_BYTE * (self._at + 1):
            raise ValueError("the value is nested too deeply, or has too many empty items")
        if isinstance(node, list):
            self._skip_value(node[self._read_index(len(node))], depth + 1)
            return
        if isinstance(node, str):
            node = self._named_types.get(node) or {"type": node}
        match node["type"]:
            case "record" | "error":
                for field in node["fields"]:
                    self._skip_value(field["type"], depth + 1)
            case "array":
                self._skip_blocks([node["items"]], depth + 1)
            case "map":
                self._skip_blocks(["string", node["values"]], depth + 1)
            case _:
                self._skip_scalar(node)

    def _skip_scalar(self, node: Any) -> None:
        match node["type"]:
            case "int" | "long":
                self._read_long()
            case "enum":
                self._read_index(len(node["symbols"]))
            case "string" | "bytes":
                self._skip_bytes(self._read_long())
            case kind:
                self._skip_bytes(_WIDTHS.get(kind, node.get("size")))

    def _skip_blocks(self, item_parts: list[Any], depth: int) -> None:
        while count := self._read_long():
            if count < 0:  # the size of the block follows
                self._read_long()
            for _ in range(abs(count)):
                for part in item_parts:
                    self._skip_value(part, depth)

    def _skip_bytes(self, count: int) -> None:
        if not 0 <= count <= len(self._datum) - self._at:
            raise ValueError("the value ends too early, or has a negative length")
        self._at += count

    def _read_index(self, choices: int) -> int:
        index = self._read_long()
        if not 0 <= index < choices:
            raise ValueError(f"a union or enum has no index {index}")
        return index

    def _read_long(self) -> int:
        zigzag = 0
        for shift in range(0, 70, 7):
            self._skip_bytes(1)
            byte = self._datum[self._at - 1]
            zigzag |= (byte & 0x7F) << shift
            if byte < 0x80 and zigzag < 2**64:
                return (zigzag >> 1) ^ -(zigzag & 1)
        raise ValueError("an integer has more than 64 bits")
