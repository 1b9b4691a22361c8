"""As much of Thrift's compact protocol as `parquet_pages` needs to read and write the footers of Parquet files.

A struct is a sequence of fields that ends with a zero. Each field begins with a byte that has its type, and the delta from the
previous field's id to its own. Integers are zigzag varints.
"""

from typing import Any

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.varints import encode_varint, encode_zigzag

TRUE = 1
FALSE = 2
BYTE = 3
INT16 = 4
INT64 = 6
BINARY = 8
LIST = 9
STRUCT = 12
END = b"\0"
# A list of at least this length stores its length after its header, instead of inside it.
_LONG_LIST = 15


class Struct(dict[int, Any]):
    """The values of fields by id. ``begin`` is where it begins in the input, and ``ends`` is where each field ends."""

    def __init__(self, begin: int) -> None:
        self.begin = begin
        self.ends: dict[int, int] = {}


class ThriftReader:
    """Reads values one after the other, from bytes whose checksum was verified."""

    def __init__(self, content: bytes, position: int = 0) -> None:
        self._content = content
        self.position = position

    def read_struct(self) -> Struct:
        """Return the next struct."""
        fields = Struct(self.position)
        field_id = 0
        while header := self._read_byte():
            step, kind = divmod(header, 16)
            field_id = field_id + step if step else self._read_value(INT16)
            fields[field_id] = kind == TRUE if kind in (TRUE, FALSE) else self._read_value(kind)
            fields.ends[field_id] = self.position
        return fields

    def read_list_header(self) -> tuple[int, int]:
        """Return the length of the next list, and the type of its items."""
        length, kind = divmod(self._read_byte(), 16)
        return self._read_varint() if length == _LONG_LIST else length, kind

    def _read_value(self, kind: int) -> Any:
        if INT16 <= kind <= INT64:
            zigzag = self._read_varint()
            return (zigzag >> 1) ^ -(zigzag & 1)
        if kind == STRUCT:
            return self.read_struct()
        if kind == LIST:
            length, item_kind = self.read_list_header()
            return [self._read_value(item_kind) for _ in range(length)]
        if kind == BINARY:
            length = self._read_varint()
            self.position += length
            return self._content[self.position - length : self.position]
        if kind <= BYTE:
            return self._read_byte()
        raise ValueError(f"unexpected Thrift type {kind} before byte {self.position}")

    def _read_byte(self) -> int:
        self.position += 1
        return self._content[self.position - 1]

    def _read_varint(self) -> int:
        number = 0
        shift = 0
        while (byte := self._read_byte()) & 0x80:
            number |= (byte & 0x7F) << shift
            shift += 7
        return number | byte << shift


def decode_varints(content: bytes) -> I64:
    """Return all numbers of a sequence of varints, without undoing the zigzag."""
    codes = np.frombuffer(content, np.uint8).astype(np.int64)
    ends = 1 + np.flatnonzero(codes < 0x80)
    begins = np.append(0, ends[:-1])
    shifts = 7 * (np.arange(len(codes)) - np.repeat(begins, ends - begins))
    numbers: I64 = np.add.reduceat((codes & 0x7F) << shifts, begins)
    return numbers


def encode_field(kind: int, step: int = 1) -> bytes:
    """Return the header of a field."""
    return bytes([step << 4 | kind])


def encode_size(size: int, step: int = 1) -> bytes:
    """Return a field with a 64-bit integer that is not negative."""
    return encode_field(INT64, step) + encode_zigzag(size)


def encode_structs(structs: list[bytes]) -> bytes:
    """Return a field with a list of encoded structs."""
    header = bytes([min(len(structs), _LONG_LIST) << 4 | STRUCT])
    length = encode_varint(len(structs)) if len(structs) >= _LONG_LIST else b""
    return b"".join((encode_field(LIST), header, length, *structs))
