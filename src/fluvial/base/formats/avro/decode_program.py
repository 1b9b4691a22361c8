"""Compiles a writer's and a reader's schema into a program of `decode_kernel`, by Avro's resolution rules.

The `Decoder` adds one program for each writer schema that it meets. `decode_kernel` explains instructions, slots and spans.
"""

import struct
from dataclasses import dataclass, field
from typing import Any

from fluvial.base.formats.avro import decode_kernel as kernel
from fluvial.base.formats.avro.schema import (
    NUMBERS,
    AvroField,
    AvroType,
    ColumnLayout,
    ColumnSpec,
    min_width,
    same_name,
)
from fluvial.errors import SchemaError

# The stage that dead letters name for errors of these programs.
STAGE = "decode"
MAX_INSTRUCTIONS = 50_000
_PROMOTIONS = {
    "int": frozenset({"int", "long", "float", "double"}),
    "long": frozenset({"long", "float", "double"}),
    "float": frozenset({"float", "double"}),
    "string": frozenset({"string", "bytes"}),
    "bytes": frozenset({"string", "bytes"}),
}
_FLOAT_BYTES = {"float": 4, "double": 8}


def matches(writer: AvroType, reader: AvroType) -> bool:
    """Return whether a writer's type can be read as a reader's type. Neither of them is a union."""
    if writer.kind in {"record", "enum", "fixed"}:
        sizes = writer.kind != "fixed" or writer.size == reader.size
        return writer.kind == reader.kind and same_name(writer, reader) and sizes
    if writer.kind in {"array", "map"}:
        return writer.kind == reader.kind
    return reader.kind in _PROMOTIONS.get(writer.kind, {writer.kind})


def _are_plain_numbers(*shapes: AvroType) -> bool:
    return all(shape.kind in NUMBERS and not shape.annotation for shape in shapes)


@dataclass(slots=True)
class DecodeProgram:
    """Programs for any number of writer schemas, in sequence, with the constants (symbols, defaults) that they use.

    Attributes:
        layout: the output column of each field of the reader's schema.
        code: the instructions and jump tables of all programs.
        field_names: the field of each instruction by its position, for error messages.
        default_items: the greatest number of items in the default of a list.
        uses_text_constants: whether decoded strings can point into ``constants``, which must then follow the input buffer.
    """

    layout: ColumnLayout
    code: list[int] = field(default_factory=list)
    constants: bytearray = field(default_factory=bytearray)
    field_names: dict[int, str] = field(default_factory=dict)
    default_items: int = 0
    uses_text_constants: bool = False
    _field: str = ""
    # Whether the current field is a SQL column in both schemas. Its number type may then be narrowed, so that the values that fit
    # are still read after a widening of the column was undone.
    _may_narrow: bool = False
    _start: int = 0
    _loops: int = 0

    def add(self, writer: AvroType, reader: AvroType) -> int:
        """Append a program that decodes data of the writer schema as the reader's record; return its entry point.

        Raises:
            SchemaError: a field without default is missing, or the program is too long or nested too deeply.
        """
        entry = self._start = len(self.code)
        self._field, self._loops = "", 0
        try:
            self._top(writer, reader)
        except SchemaError:
            del self.code[entry:]
            raise
        self._emit(kernel.END)
        return entry

    def add_skip(self, writer: AvroType) -> int:
        """Append a program that only checks the structure of the writer's data; return its entry point."""
        entry = self._start = len(self.code)
        self._field, self._loops = "", 0
        self._skip(writer)
        self._emit(kernel.END)
        return entry

    def add_span_list(self) -> None:
        """Append a program that reads an array of nullable strings or bytes into the first column of string lists."""

        def read_item(branch: AvroType) -> None:
            self._emit(kernel.ITEM_CONST_SPAN if branch.kind == "null" else kernel.ITEM_SPAN, 0, 0, -1)

        item = AvroType("union", branches=(AvroType("null"), AvroType("bytes")))
        self._loop(min_width(item), lambda: self._branches(item, read_item))
        self._emit(kernel.END)

    def _emit(self, op: int, a: int = 0, b: int = 0, c: int = 0) -> int:
        at = len(self.code)
        if at - self._start > MAX_INSTRUCTIONS * kernel.WIDTH:
            raise SchemaError("a schema is too large to compile", hint=f"the limit is {MAX_INSTRUCTIONS:,} steps")
        self.code += (op, a, b, c)
        self.field_names[at] = self._field
        return at

    def _table(self, values: list[int]) -> int:
        """Append a table, preceded by a jump over it; return its position."""
        jump = self._emit(kernel.JUMP)
        at = len(self.code)
        self.code += values + [0] * (-len(values) % kernel.WIDTH)
        self.code[jump + 1] = len(self.code)
        return at

    def _constant(self, text: bytes) -> int:
        position = self.constants.find(text)
        if position < 0:
            position = len(self.constants)
            self.constants += text
        return position

    def _top(self, writer: AvroType, reader: AvroType) -> None:
        if writer.kind == "union":
            self._branches(writer, lambda branch: self._top(branch, reader))
        elif writer.kind == "record" and same_name(writer, reader):
            self._record(writer, reader)
        else:
            self._emit(kernel.FAIL, kernel.SCHEMA_MISMATCH)

    def _record(self, writer: AvroType, reader: AvroType) -> None:
        by_name = {f.name: i for i, f in enumerate(reader.fields)}
        by_alias = {alias: i for i, f in enumerate(reader.fields) for alias in f.aliases}
        missing = set(range(len(reader.fields)))
        for f in writer.fields:
            self._field = f.name
            i = by_name.get(f.name, by_alias.get(f.name, -1))
            if i in missing:
                missing.discard(i)
                self._may_narrow = f.has_sql_type and reader.fields[i].has_sql_type
                self._read(f.shape, reader.fields[i].shape, self.layout.columns[i])
            else:
                self._skip(f.shape)
        for i in sorted(missing):
            self._field = reader.fields[i].name
            self._default(reader.fields[i], self.layout.columns[i])

    def _branches(self, writer: AvroType, emit: Any) -> None:
        table = self._table([0] * len(writer.branches))
        self._emit(kernel.UNION, len(writer.branches), table)
        jumps = []
        for i, branch in enumerate(writer.branches):
            self.code[table + i] = len(self.code)
            emit(branch)
            jumps.append(self._emit(kernel.JUMP))
        for at in jumps:
            self.code[at + 1] = len(self.code)

    def _read(self, writer: AvroType, reader: AvroType, column: ColumnSpec) -> None:
        kinds = [b.kind for b in writer.branches]
        if writer.kind == "union" and len(kinds) == 2 and "null" in kinds and column.null_index >= 0:
            null = kinds.index("null")
            option = self._emit(kernel.OPTION, null)
            self._read(writer.branches[1 - null], reader, column)
            jump = self._emit(kernel.JUMP)
            self.code[option + 2] = len(self.code)
            self._null(column)
            self.code[jump + 1] = len(self.code)
        elif writer.kind == "union":
            self._branches(writer, lambda branch: self._read(branch, reader, column))
        elif writer.kind == "null":
            self._null(column)
        elif column.kind in ("strings", "doubles"):
            self._list(writer, column)
        elif column.is_nested and writer.kind == column.item.kind:
            self._nested(writer, column)
        elif matches(writer, column.item) or writer.annotation == column.item.annotation == "decimal":
            self._scalar(writer, column)
        elif self._may_narrow and _are_plain_numbers(writer, column.item):
            self._narrow(writer, column)
        else:
            self._emit(kernel.FAIL, kernel.SCHEMA_MISMATCH)

    def _nested(self, writer: AvroType, column: ColumnSpec) -> None:
        """Check a list, map or record without decoding it, and note where it begins and ends as two empty spans."""
        self._emit(kernel.FIXED, column.slot, 0)
        self._skip(writer, text_slot=column.slot + 1)
        self._emit(kernel.FIXED, column.slot + 1, 0)

    def _null(self, column: ColumnSpec) -> None:
        if column.null_index < 0:
            self._emit(kernel.FAIL, kernel.NULL_VALUE)
        else:
            op = {"long": kernel.NULL_LONG, "double": kernel.NULL_DOUBLE, "span": kernel.NULL_SPAN}[column.kind]
            self._emit(op, column.slot)

    def _scalar(self, writer: AvroType, column: ColumnSpec) -> None:
        slot = column.slot
        match writer.kind:
            case "boolean":
                self._emit(kernel.BOOLEAN, slot)
            case "int" | "long":
                self._emit(kernel.LONG if column.kind == "long" else kernel.LONG_AS_DOUBLE, slot)
            case "float":
                self._emit(kernel.FLOAT, slot)
            case "double":
                self._emit(kernel.DOUBLE, slot)
            case "string" | "bytes":
                self._emit(kernel.SPAN, slot, _is_text(writer, column.item))
            case "fixed":
                self._emit(kernel.FIXED, slot, writer.size)
            case "enum":
                self._emit_enum(kernel.ENUM, slot, writer, column.item)

    def _narrow(self, writer: AvroType, column: ColumnSpec) -> None:
        """Read a number of a wider type. The rules of the table check its range."""
        if writer.kind in _FLOAT_BYTES and column.kind == "long":
            self._emit(kernel.DOUBLE_AS_LONG, column.slot, _FLOAT_BYTES[writer.kind])
        else:
            self._scalar(writer, column)

    def _emit_enum(self, op: int, slot: int, writer: AvroType, reader: AvroType) -> None:
        entries: list[int] = []
        for symbol in writer.symbols:
            read = symbol if symbol in reader.symbols else reader.default_symbol
            text = (read or "").encode()
            entries += (self._constant(text), len(text) if read else -1)
        self.uses_text_constants |= op == kernel.ITEM_ENUM
        self._emit(op, slot, self._table(entries), len(writer.symbols))

    def _list(self, writer: AvroType, column: ColumnSpec) -> None:
        if writer.kind != "array" or writer.items is None:
            self._emit(kernel.FAIL, kernel.SCHEMA_MISMATCH)
            return
        items = writer.items
        self._loop(min_width(items), lambda: self._item(items, column))

    def _loop(self, width: int, body: Any) -> None:
        if width == 0:
            raise SchemaError(
                f"field {self._field}: items that take no bytes",
                hint="use items of at least one byte: otherwise a few bytes could declare any number",
            )
        if self._loops == kernel.MAX_LOOPS:
            raise SchemaError(
                f"field {self._field}: arrays and maps nested too deeply",
                hint=f"{kernel.MAX_LOOPS} levels are the limit",
            )
        self._loops += 1
        self._emit(kernel.LOOP)
        top = self._emit(kernel.NEXT, 0, width)
        body()
        self._emit(kernel.JUMP, top)
        self.code[top + 1] = len(self.code)
        self._loops -= 1

    def _item(self, writer: AvroType, column: ColumnSpec) -> None:
        if writer.kind == "union":
            self._branches(writer, lambda branch: self._item(branch, column))
        elif not matches(writer, column.item):
            self._emit(kernel.FAIL, kernel.NULL_VALUE if writer.kind == "null" else kernel.SCHEMA_MISMATCH)
        elif writer.kind == "enum":
            self._emit_enum(kernel.ITEM_ENUM, column.slot, writer, column.item)
        elif column.kind == "strings":
            self._emit(kernel.ITEM_SPAN, column.slot, _is_text(writer, column.item))
        else:
            ops = {"double": kernel.ITEM_DOUBLE, "float": kernel.ITEM_FLOAT}
            self._emit(ops.get(writer.kind, kernel.ITEM_LONG_AS_DOUBLE), column.slot)

    def _skip(self, writer: AvroType, text_slot: int | None = None) -> None:
        """Emit code that skips a value. With ``text_slot``, its strings are read into that slot, which checks their UTF-8."""
        match writer.kind:
            case "null":
                pass
            case "int" | "long":
                self._emit(kernel.SKIP_VARINT)
            case "enum":
                self._emit(kernel.SKIP_ENUM, len(writer.symbols))
            case "string" if text_slot is not None:
                self._emit(kernel.SPAN, text_slot, 1)
            case "string" | "bytes":
                self._emit(kernel.SKIP_SPAN)
            case "union":
                self._branches(writer, lambda branch: self._skip(branch, text_slot))
            case "record":
                for f in writer.fields:
                    self._skip(f.shape, text_slot)
            case "array" | "map" if writer.items is not None:
                items, keyed = writer.items, writer.kind == "map"
                self._loop(min_width(items) + keyed, lambda: self._skip_item(items, keyed, text_slot))
            case _:
                self._emit(kernel.SKIP, 1 if writer.kind == "boolean" else min_width(writer))

    def _skip_item(self, item: AvroType, keyed: bool, text_slot: int | None) -> None:
        if keyed:
            self._skip(AvroType("string"), text_slot)
        self._skip(item, text_slot)

    def _default(self, f: AvroField, column: ColumnSpec) -> None:
        if not f.has_default:
            raise SchemaError(
                f"field {f.name} is not in the writer's schema and has no default",
                hint="give the reader's field a default or register a compatible schema",
            )
        if column.kind == "strings":
            for item in f.default:
                text = _as_bytes(item, column.item)
                self._emit(kernel.ITEM_CONST_SPAN, column.slot, self._constant(text), len(text))
            self.uses_text_constants |= len(f.default) > 0
            self.default_items = max(self.default_items, len(f.default))
        elif column.kind == "doubles":
            for item in f.default:
                self._emit(kernel.ITEM_CONST_DOUBLE, column.slot, _bits(item))
            self.default_items = max(self.default_items, len(f.default))
        elif f.default is None or column.is_nested:  # `TableBatch` fills in a list, struct or map
            self._null(column)
        elif column.kind == "long":
            self._emit(kernel.CONST_LONG, column.slot, int(f.default))
        elif column.kind == "double":
            self._emit(kernel.CONST_DOUBLE, column.slot, _bits(f.default))
        else:
            text = _as_bytes(f.default, column.item)
            self.uses_text_constants |= len(text) > 0 and not column.is_enum
            self._emit(kernel.CONST_SPAN, column.slot, self._constant(text), len(text))


def _is_text(writer: AvroType, reader: AvroType) -> int:
    return int(writer.kind == "string" or reader.kind == "string")


def _bits(number: float | str) -> int:
    return int(struct.unpack("<q", struct.pack("<d", float(number)))[0])


def _as_bytes(default: str, shape: AvroType) -> bytes:
    return default.encode("latin-1" if shape.kind in {"bytes", "fixed"} else "utf-8")


def describe_error(code: int, field_name: str) -> tuple[str, str]:
    """Return the error type and message for an error code of the kernel at a field."""
    where = f"field {field_name}: " if field_name else ""
    kind, text = _ERRORS[code]
    return kind, where + text


_ERRORS = {
    kernel.TRUNCATED: ("Truncated", "the bytes end inside a value"),
    kernel.VARINT_TOO_LONG: ("VarintTooLong", "an integer of more than 64 bits"),
    kernel.BAD_LENGTH: ("BadLength", "a negative length"),
    kernel.BAD_UNION_INDEX: ("BadUnionIndex", "no such branch in the writer's union"),
    kernel.BAD_ENUM: ("BadEnum", "no such symbol in the writer's enum"),
    kernel.UNKNOWN_SYMBOL: ("UnknownSymbol", "the enum's symbol is unknown to the reader, whose enum has no default"),
    kernel.INVALID_UTF8: ("InvalidUtf8", "a string that is not UTF-8"),
    kernel.TOO_MANY_ITEMS: ("TooManyItems", "more items than the bytes can hold"),
    kernel.TRAILING_BYTES: ("TrailingBytes", "extra bytes after the datum"),
    kernel.BAD_BLOCK_SIZE: ("BadBlockSize", "a block whose size does not match its items"),
    kernel.NULL_VALUE: ("NullValue", "null where the reader's field is not nullable"),
    kernel.SCHEMA_MISMATCH: ("SchemaMismatch", "the writer's type cannot be read as the reader's"),
    kernel.NO_INTEGER: ("InvalidField", "the value is no integer"),
}
