"""Encodes exact numbers and UUIDs as cells, in the binary format of Cassandra's native protocol.

The sink's decoded columns have no types for these values, so they arrive as text.
"""

from collections.abc import Callable, Mapping

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Spans
from fluvial.errors import SinkError


def _encode_varint(text: bytes) -> bytes:
    number = int(text)
    return number.to_bytes(number.bit_length() // 8 + 1, signed=True)


def _encode_decimal(text: bytes) -> bytes:
    whole, _, fraction = text.partition(b".")
    return len(fraction).to_bytes(4) + _encode_varint(whole + fraction)


_ENCODERS: Mapping[str, Callable[[bytes], bytes]] = {
    "varint": _encode_varint,
    "decimal": _encode_decimal,
    "bigint": lambda text: int(text).to_bytes(8, signed=True),
    "uuid": lambda text: int(text.replace(b"-", b""), 16).to_bytes(16),
}


def parse_cells(texts: Spans, cql_type: str) -> Spans:
    """Return texts as cells of a CQL type. Empty ones, which undecodable records have, become nulls.

    Raises:
        SinkError: a text is no such value.
    """
    encode = _ENCODERS[cql_type]
    try:
        return spans_from_strings([encode(text) if text else None for text in texts.tolist()])
    except (ValueError, OverflowError) as error:
        raise SinkError(
            f"a text cannot be written as {cql_type}: {error}",
            hint="correct the table's column type, or the field's in the schema",
        ) from None
