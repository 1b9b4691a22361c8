"""Converts Arrow results for MySQL clients: the MySQL type of each column, and the packets of the text protocol."""

from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from mysql_mimic.charset import CharacterSet
from mysql_mimic.packets import make_column_definition_41
from mysql_mimic.types import ColumnType, str_len

from fluvial.base.output.json_values import json_cells

_NULL = b"\xfb"
_ANY_DECIMALS = 31
# With a greater scale, Arrow prints small decimals with an exponent.
_MAX_PLAIN_SCALE = 6


@dataclass(frozen=True, slots=True)
class MysqlType:
    """A MySQL type: its ``name`` in DDL, and the ``code``, ``length`` and ``decimals`` in a result's column definition."""

    name: str
    code: Any
    length: int
    decimals: int = 0
    # Of a decimal: the number of all its digits.
    precision: int = 0

    @property
    def base_name(self) -> str:
        """Its name without a length."""
        return self.name.partition("(")[0]


_TEXT = MysqlType("varchar(16383)", ColumnType.VAR_STRING, 4 * 16_383)


def mysql_type(kind: pa.DataType) -> MysqlType:
    """Return the type of a column. Lists are JSON, as text."""
    if pa.types.is_decimal(kind):
        # Clients subtract the sign and the point to find the precision.
        length = kind.precision + (2 if kind.scale else 1)
        return MysqlType(
            f"decimal({kind.precision},{kind.scale})", ColumnType.NEWDECIMAL, length, kind.scale, kind.precision
        )
    types = (
        (pa.types.is_boolean, MysqlType("tinyint(1)", ColumnType.TINY, 1)),
        (pa.types.is_integer, MysqlType("bigint", ColumnType.LONGLONG, 20)),
        (pa.types.is_floating, MysqlType("double", ColumnType.DOUBLE, 22, _ANY_DECIMALS)),
        (pa.types.is_timestamp, MysqlType("datetime(6)", ColumnType.DATETIME, 26, 6)),
        (pa.types.is_date, MysqlType("date", ColumnType.DATE, 10)),
    )
    return next((mysql for matches, mysql in types if matches(kind)), _TEXT)


def column_packet(field: pa.Field) -> bytes:
    """Return the description of a column of a result."""
    kind = mysql_type(field.type)
    packet: bytes = make_column_definition_41(
        CharacterSet.utf8mb4,
        name=field.name,
        character_set=CharacterSet.utf8mb4 if kind is _TEXT else CharacterSet.binary,
        column_length=kind.length,
        column_type=kind.code,
        decimals=kind.decimals,
    )
    return packet


def row_packets(batch: pa.RecordBatch) -> list[bytes]:
    """Return a packet for each row."""
    columns = (_texts(column).cast(pa.binary()).to_pylist() for column in batch.columns)
    cells = ([_NULL if text is None else str_len(text) for text in texts] for texts in columns)
    return [b"".join(row) for row in zip(*cells, strict=True)]


def _texts(column: pa.Array) -> pa.Array:
    """Return values as text. Times are local, without their zone. NaN and infinities, which MySQL lacks, are null."""
    kind = column.type
    if pa.types.is_timestamp(kind):
        return pc.replace_substring(pc.strftime(column, "%Y-%m-%d %H:%M:%S"), ".000000", "")
    if pa.types.is_list(kind):
        return pc.if_else(pc.is_valid(column), json_cells(column), None)
    if pa.types.is_decimal(kind) and kind.scale > _MAX_PLAIN_SCALE:
        return pa.array([None if value is None else f"{value:f}" for value in column.to_pylist()], pa.string())
    if pa.types.is_floating(kind):
        column = pc.if_else(pc.is_finite(column), column, None)
    return (column.cast(pa.int8()) if pa.types.is_boolean(kind) else column).cast(pa.string())
