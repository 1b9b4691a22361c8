"""Parses and loads Avro schemas, maps their fields to columns, and encodes and decodes single records.

- `parse_type` turns a schema into a tree of `AvroType`.
- `column_layout` gives each field of a record its column in the columnar codec, which handles events. The kinds of columns are
  "long", "double", "span" (a string or bytes), and the lists "strings" and "doubles".
- `load_schema` reads a schema from a file by its name, and a `SchemaSource`, such as the registry, returns one by its id.
- `DatumWriter` and `DatumReader` handle dead letters, checkpoints and alerts one by one, because these are few.

A datum is one encoded value. In Kafka it is framed: a 0 byte and the id of its schema precede it.
"""

import io
import json
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, Literal, Protocol
from uuid import UUID

import fastavro

from fluvial.base.formats.avro.sql_types import SQL_TYPE
from fluvial.errors import FluvialError, SchemaError

MAX_DEPTH = 64
MAX_CHARACTERS = 1_000_000
MAX_CACHED_CHARACTERS = 20_000
_CONTAINERS = (dict, list, Mapping)
MAX_WIDTH = 1 << 40
PRIMITIVES = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})

# Logical types of times, with their units per second.
TIMESTAMPS = {"timestamp-millis": 1_000, "timestamp-micros": 1_000_000, "timestamp-nanos": 1_000_000_000}

Schema = Mapping[str, Any] | list[Any] | str

Kind = Literal["long", "double", "span", "strings", "doubles"]
NUMBERS = frozenset({"int", "long", "float", "double"})
NESTED = frozenset({"array", "map", "record"})


@dataclass(frozen=True, slots=True, eq=False)
class AvroField:
    """One field of a record; ``default`` is None when ``has_default`` is false."""

    name: str
    aliases: tuple[str, ...]
    shape: "AvroType"
    has_default: bool
    default: Any
    has_sql_type: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class AvroType:
    """One node of a schema. Which attributes are used depends on ``kind``, an Avro type name (or ``union``).

    ``annotation`` is its logical type. Except for ``decimal``, it is decoded like the type that it annotates.
    """

    kind: str
    name: str = ""
    aliases: tuple[str, ...] = ()
    symbols: tuple[str, ...] = ()
    default_symbol: str | None = None
    size: int = 0
    scale: int = 0
    annotation: str = ""
    items: "AvroType | None" = None
    branches: tuple["AvroType", ...] = ()
    fields: tuple[AvroField, ...] = ()

    def without_null(self) -> "AvroType":
        """Return the only other branch of a union with null, and any other type as it is."""
        branches = [branch for branch in self.branches if branch.kind != "null"]
        return branches[0] if len(branches) == 1 else self


def parse_type(schema: Schema) -> AvroType:
    """Parse an Avro schema.

    Raises:
        SchemaError: it is invalid, recursive, deeper than 64 levels or longer than a million characters.
    """
    if _nesting(schema) > 2 * MAX_DEPTH:
        raise SchemaError("a schema is nested too deeply", hint=f"types are limited to {MAX_DEPTH} levels")
    text = json.dumps(schema)
    if len(text) > MAX_CHARACTERS:
        raise SchemaError(f"a schema of {len(text):,} characters", hint=f"schemas are limited to {MAX_CHARACTERS:,}")
    return _parse_repeated(text) if len(text) <= MAX_CACHED_CHARACTERS else _parse_text(text)


def _parse_text(text: str) -> AvroType:
    try:
        parsed = fastavro.parse_schema(json.loads(text))
    except (fastavro.schema.SchemaParseException, fastavro.schema.UnknownType, KeyError, TypeError, ValueError) as e:
        raise SchemaError(f"invalid Avro schema: {type(e).__name__}: {e}", hint="correct the schema") from None
    return _build(parsed, {}, 0)


# The planner, and each encoder and decoder of a topic, parse the same schema.
_parse_repeated = lru_cache(maxsize=256)(_parse_text)


def writer_schema(schema: Schema) -> Any:
    """Return a schema without what does not matter for its writer's data: defaults, and invalid decimal types.

    Avro says to ignore both in a writer's schema, but fastavro would reject the schema if they are invalid.
    """
    return schema if _nesting(schema) > 2 * MAX_DEPTH else _written(schema)  # `parse_type` rejects deep schemas


def _written(node: Any) -> Any:
    if isinstance(node, list):
        return [_written(n) for n in node]
    if not isinstance(node, Mapping):
        return node
    kept = {n: v if n in ("symbols", "aliases") else _written(v) for n, v in node.items() if n != "default"}
    if kept.get("logicalType") == "decimal":
        precision, scale = kept.get("precision"), kept.get("scale", 0)
        if not (isinstance(precision, int) and isinstance(scale, int) and 0 <= scale <= precision > 0):
            del kept["logicalType"]
    return kept


def time_ratios(writer: Schema, reader: Schema) -> dict[str, tuple[int, int]]:
    """Return the factor and divisor that convert the writer's times, by the name of each reader's field with another unit."""
    written, ratios = times_per_second(writer), {}
    for name, (aliases, per_second) in times_per_second(reader).items():
        _, other = next((written[n] for n in (name, *aliases) if n in written), ((), per_second))
        if other != per_second:
            ratios[name] = (max(1, per_second // other), max(1, other // per_second))
    return ratios


def times_per_second(record: Schema) -> dict[str, tuple[tuple[str, ...], int]]:
    """Return the aliases and the units per second of each timestamp field of a record, by its name."""
    units = {}
    for f in record["fields"] if isinstance(record, Mapping) else ():
        for node in f["type"] if isinstance(f["type"], list) else (f["type"],):
            unit = str(node.get("logicalType", "")).removeprefix("local-") if isinstance(node, Mapping) else ""
            if unit in TIMESTAMPS:
                units[f["name"]] = (tuple(f.get("aliases", ())), TIMESTAMPS[unit])
    return units


def _nesting(schema: Schema) -> int:
    levels = 0
    nodes: list[Any] = [schema]
    # Most values are texts, and the check for an abstract class is slow.
    while nodes := [node for node in nodes if not isinstance(node, str) and isinstance(node, _CONTAINERS)]:
        levels += 1
        nodes = [child for node in nodes for child in (node if isinstance(node, list) else node.values())]
    return levels


def _build(node: Any, named: dict[str, AvroType | None], depth: int) -> AvroType:
    if depth > MAX_DEPTH:
        raise SchemaError("a schema is nested too deeply", hint=f"types are limited to {MAX_DEPTH} levels")
    if isinstance(node, list):
        return AvroType("union", branches=tuple(_build(b, named, depth + 1) for b in node))
    if isinstance(node, str):
        if node in PRIMITIVES:
            return AvroType(node)
        named_type = named.get(node)
        if named_type is None:
            raise SchemaError(f"the schema's type {node} is recursive", hint="recursive schemas are not supported")
        return named_type
    kind = node["type"]
    if not isinstance(kind, str) or kind not in {"record", "error", "enum", "fixed", "array", "map"}:
        return _annotated(_build(kind, named, depth + 1), node)
    if kind in {"array", "map"}:
        return AvroType(kind, items=_build(node["items" if kind == "array" else "values"], named, depth + 1))
    name = node["name"]
    named[name] = None
    aliases = tuple(node.get("aliases", ()))
    if kind == "enum":
        shape = AvroType(kind, name, aliases, symbols=tuple(node["symbols"]), default_symbol=node.get("default"))
    elif kind == "fixed":
        shape = _annotated(AvroType(kind, name, aliases, size=int(node["size"])), node)
    else:
        fields = (
            AvroField(
                f["name"],
                tuple(f.get("aliases", ())),
                _build(f["type"], named, depth + 1),
                "default" in f,
                f.get("default"),
                SQL_TYPE in f,
            )
            for f in node["fields"]
        )
        shape = AvroType("record", name, aliases, fields=tuple(fields))
    named[name] = shape
    return shape


def _annotated(shape: AvroType, node: Mapping[str, Any]) -> AvroType:
    annotation = node.get("logicalType")
    if annotation is None or (annotation == "decimal" and shape.kind not in {"bytes", "fixed"}):
        return shape
    return replace(shape, annotation=str(annotation), scale=int(node.get("scale", 0)) if annotation == "decimal" else 0)


@lru_cache(maxsize=4096)
def min_width(shape: AvroType) -> int:
    """Return the least number of bytes that a datum of this shape takes."""
    match shape.kind:
        case "null":
            return 0
        case "float":
            return 4
        case "double":
            return 8
        case "fixed":
            return min(MAX_WIDTH, shape.size)
        case "record":
            return min(MAX_WIDTH, sum(min_width(f.shape) for f in shape.fields))
        case "union":
            return 1 + min((min_width(b) for b in shape.branches), default=0)
        case _:
            return 1


def unqualified(name: str) -> str:
    """Return the last part of a full name."""
    return name.rsplit(".", 1)[-1]


def same_name(writer: AvroType, reader: AvroType) -> bool:
    """Return whether two named types match: equal unqualified names, or the writer's is an alias of the reader's."""
    short = unqualified(writer.name)
    return short == unqualified(reader.name) or writer.name in reader.aliases or short in reader.aliases


@dataclass(frozen=True, slots=True)
class ColumnSpec:
    """The column of one field: its kind, its ``slot`` (its number among the columns of that kind), and its encoding.

    ``item`` is the type of the value without null (for lists, the type of the items); ``null_index`` is the index of null in the
    field's union, −1 if the field can't be null. ``native`` is false if the field is encoded differently from ``item``
    (decimals, unions of several number types, nullable lists).
    """

    name: str
    kind: Kind
    slot: int
    item: AvroType
    null_index: int
    native: bool
    is_enum: bool

    @property
    def is_nested(self) -> bool:
        """Whether its spans are whole Avro values. The decoder notes their ends in the next slot."""
        return self.item.kind in NESTED


@dataclass(frozen=True, slots=True)
class ColumnLayout:
    """All columns of a record, in the order of its fields."""

    columns: tuple[ColumnSpec, ...]


def column_layout(record: AvroType) -> ColumnLayout:
    """Map the fields of a record to columns.

    Raises:
        SchemaError: not a record, or a field has no columnar form.
    """
    if record.kind != "record":
        raise SchemaError(f"a schema of type {record.kind}", hint="events and results are records")
    columns: list[ColumnSpec] = []
    slots: dict[Kind, int] = {}
    for f in record.fields:
        kind, item, null_index, native = _field_column(f"{record.name}.{f.name}", f)
        slot = slots.get(kind, 0)
        slots[kind] = slot + (2 if item.kind in NESTED else 1)
        columns.append(ColumnSpec(f.name, kind, slot, item, null_index, native, item.kind == "enum"))
    return ColumnLayout(tuple(columns))


def _field_column(where: str, field: AvroField) -> tuple[Kind, AvroType, int, bool]:
    item = field.shape.without_null()
    if field.has_sql_type and (
        item.kind in NESTED or item.annotation == "decimal"
    ):  # a SQL table keeps these values as their encoded bytes
        return "span", item, _find_null_index(field.shape), True
    return _column(where, field.shape)


def _find_null_index(shape: AvroType) -> int:
    return next((i for i, b in enumerate(shape.branches) if b.kind == "null"), -1)


def _column(where: str, shape: AvroType) -> tuple[Kind, AvroType, int, bool]:
    if shape.kind != "union":
        kind, item, native = _plain(where, shape)
        return kind, item, -1, native
    null_index = _find_null_index(shape)
    rest = [b for b in shape.branches if b.kind != "null"]
    if len(rest) == 1 and null_index < 0:
        kind, item, _ = _plain(where, rest[0])
        return kind, item, -1, False
    if len(rest) == 1:
        kind, item, native = _plain(where, rest[0])
        if kind in ("strings", "doubles"):
            return kind, item, -1, False
        return kind, item, null_index, native and len(shape.branches) == 2
    if rest and all(b.kind in NUMBERS for b in rest):
        return "double", AvroType("double"), null_index, False
    raise SchemaError(
        f"{where}: a union of {', '.join(b.kind for b in shape.branches)} has no columnar form",
        hint="use one type, or one type and null",
    )


def _plain(where: str, shape: AvroType) -> tuple[Kind, AvroType, bool]:
    if shape.annotation == "decimal":
        return "double", AvroType("double"), False
    match shape.kind:
        case "boolean" | "int" | "long":
            return "long", shape, True
        case "float" | "double":
            return "double", shape, True
        case "string" | "bytes" | "fixed" | "enum":
            return "span", shape, True
        case "array" if shape.items is not None and shape.items.annotation != "decimal":
            if shape.items.kind in {"string", "bytes", "enum"}:
                return "strings", shape.items, True
            if shape.items.kind in {"float", "double"}:
                return "doubles", shape.items, True
    inner = f" of {shape.items.kind}" if shape.items else ""
    raise SchemaError(
        f"{where}: {shape.kind}{inner} has no columnar form",
        hint="fields are numbers, strings, bytes, enums, and arrays of strings or doubles",
    )


SCHEMA_DIR = Path(__file__).parents[3] / "schemas"


@cache
def load_schema(name: str, directory: Path = SCHEMA_DIR) -> dict[str, Any]:
    """Return the schema of a full Avro name, e.g. ``fluvial.iot.SensorReading``, from a directory of ``.avsc`` files.

    A file is named after its schema: in full, or without the leading ``fluvial.``.

    Raises:
        SchemaError: no such file, not JSON, or it declares another name.
    """
    path = next((p for p in _paths(name, directory) if p.exists()), None)
    if path is None:
        raise SchemaError(
            f"no Avro file for {name} in {directory}",
            hint=f"add {name}.avsc there, or name its folder with schema_dir=",
        )
    try:
        schema: dict[str, Any] = json.loads(path.read_text())
    except json.JSONDecodeError as e:
        raise SchemaError(f"{path}: {e}", hint="correct the JSON") from None
    namespace = schema.get("namespace", "")
    declared = schema.get("name", "")
    full = declared if "." in declared or not namespace else f"{namespace}.{declared}"
    if full != name:
        raise SchemaError(f"{path} declares {full}, not {name}", hint="name the file after its schema")
    return schema


def has_schema(name: str, directory: Path) -> bool:
    """Return whether a directory has the Avro file of a name."""
    return any(path.exists() for path in _paths(name, directory))


def _paths(name: str, directory: Path) -> list[Path]:
    return [directory / f"{name}.avsc", directory / f"{name.removeprefix('fluvial.')}.avsc"]


def frame(schema_id: int) -> bytes:
    """Return the five bytes before a datum: 0 and the schema id, big-endian (Confluent's wire format)."""
    return struct.pack(">bI", 0, schema_id)


class DatumWriter:
    """Writes single framed records of one schema."""

    def __init__(self, schema: Any, schema_id: int) -> None:
        self._schema = fastavro.parse_schema(schema)
        self._frame = frame(schema_id)

    def write(self, datum: Mapping[str, Any]) -> bytes:
        """Return one framed record.

        Raises:
            SchemaError: the datum does not fit the schema.
        """
        out = io.BytesIO()
        out.write(self._frame)
        try:
            fastavro.schemaless_writer(out, self._schema, datum)
        except (ValueError, TypeError, KeyError, AttributeError, OverflowError) as e:
            raise SchemaError(
                f"a datum does not fit {self._schema['name']}: {e}", hint="compare it with the schema"
            ) from e
        return out.getvalue()


def read_datum(value: bytes, writer_schema: Any) -> Any:
    """Decode one framed record with its writer's schema.

    Only for records that fluvial has written: use `fluvial.base.formats.avro.decoder.Decoder` for other data.

    Raises:
        SchemaError: not framed or not of this schema.
    """
    _schema_id(value)
    try:
        return fastavro.schemaless_reader(io.BytesIO(value[5:]), fastavro.parse_schema(writer_schema), None)
    except (ValueError, EOFError, IndexError, KeyError) as e:
        raise SchemaError(f"cannot read a record: {type(e).__name__}: {e}", hint="check its writer's schema") from e


class DatumReader:
    """Reads single framed records as one reader schema, whatever version of it they were written with.

    Times and dates are returned as the integers that Avro stores. Only for records that fluvial has written.
    """

    def __init__(self, reader_schema: Any, schema_by_id: Callable[[int], Any]) -> None:
        self._plain = without_logical_types(reader_schema)
        self._reader = fastavro.parse_schema(self._plain)
        self._schema_by_id = schema_by_id
        # Writer's and reader's schema; None where they are the same, which is faster.
        self._pairs: dict[int, tuple[Any, Any]] = {}

    def read(self, value: bytes) -> Any:
        """Return one framed record as Python data.

        Raises:
            SchemaError: not framed, of an unknown schema, or not readable with the reader schema.
            RegistryUnavailableError: its schema cannot be loaded now.
        """
        schema_id = _schema_id(value)
        if schema_id not in self._pairs:
            plain = without_logical_types(self._schema_by_id(schema_id))
            self._pairs[schema_id] = fastavro.parse_schema(plain), None if plain == self._plain else self._reader
        try:
            return fastavro.schemaless_reader(io.BytesIO(value[5:]), *self._pairs[schema_id])
        except Exception as e:  # fastavro passes on any exception
            raise SchemaError(f"cannot read a record: {type(e).__name__}: {e}", hint="check its writer's schema") from e


def _schema_id(value: bytes) -> int:
    if len(value) < 5 or value[0] != 0:
        raise SchemaError("a value without its 5-byte frame", hint="it was not written in Confluent's wire format")
    (schema_id,) = struct.unpack_from(">I", value, 1)
    return int(schema_id)


def without_logical_types(node: Any) -> Any:
    """Return a schema with which fastavro reads and writes values as they are stored."""
    if isinstance(node, list):
        return [without_logical_types(n) for n in node]
    if not isinstance(node, dict):
        return node
    return {k: v if k == "default" else without_logical_types(v) for k, v in node.items() if k != "logicalType"}


class UnknownSchemaError(SchemaError):
    """The registry has no schema with this id."""


class RegistryUnavailableError(FluvialError):
    """The registry is unavailable or returns an invalid response, so it may or may not have the schema. Retry later."""


class SchemaSource(Protocol):
    """Schemas by id."""

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the Avro schema of an id or GUID as parsed JSON.

        Raises:
            UnknownSchemaError: there is no such schema; retrying soon does not help.
            RegistryUnavailableError: the schema cannot be loaded now; retry later.
        """
        ...


class StaticSchemas:
    """A `SchemaSource` over a plain mapping, for tests and files."""

    def __init__(self, schemas: Mapping[int, Any] | Mapping[int | UUID, Any]) -> None:
        self._schemas: dict[Any, Any] = dict(schemas)

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the schema of an id, or raise `UnknownSchemaError`."""
        try:
            return self._schemas[schema_id]
        except KeyError:
            raise UnknownSchemaError(f"unknown schema id {schema_id}", hint="register the writer's schema") from None
