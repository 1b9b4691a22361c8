"""Decodes the logical types of Kafka Connect and Debezium: integers that are times or dates, and bytes that are decimals.

The type of a value comes from its record's schema, or from the option ``logical_types`` of the external topic. Pure.

Other logical types, such as ``ZonedTimestamp`` and ``MicroDuration``, are texts and numbers that need no decoding.
"""

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, Literal, Self

import numpy as np

from fluvial.producers.files.record_paths import PathParts, resolve_path

TimeKind = Literal["instant", "wall clock", "date", "time of day"]

DECIMAL = "org.apache.kafka.connect.data.Decimal"
VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
# Only in declarations: digits that are no Base64.
TEXT = "string"
# PostgreSQL has up to 16,383 digits after the point. Converting much larger numbers would stall the copier.
MAX_SCALE = 16_383
MAX_DECIMAL_BYTES = 8_192

_MICROSECOND_NS = 1_000
_MILLISECOND_NS = 1_000_000
_DAY_NS = 86_400_000 * _MILLISECOND_NS
_EPOCH = datetime(1970, 1, 1)
# What the integers of each type mean, and their unit in ns.
_TIMES: dict[str, tuple[TimeKind, int]] = {
    "org.apache.kafka.connect.data.Timestamp": ("instant", _MILLISECOND_NS),
    "org.apache.kafka.connect.data.Date": ("date", _DAY_NS),
    "org.apache.kafka.connect.data.Time": ("time of day", _MILLISECOND_NS),
    "io.debezium.time.Timestamp": ("wall clock", _MILLISECOND_NS),
    "io.debezium.time.MicroTimestamp": ("wall clock", _MICROSECOND_NS),
    "io.debezium.time.NanoTimestamp": ("wall clock", 1),
    "io.debezium.time.Date": ("date", _DAY_NS),
    "io.debezium.time.Time": ("time of day", _MILLISECOND_NS),
    "io.debezium.time.MicroTime": ("time of day", _MICROSECOND_NS),
    "io.debezium.time.NanoTime": ("time of day", 1),
    # The logical types of Avro that fastavro leaves as integers.
    "timestamp-nanos": ("instant", 1),
    "local-timestamp-nanos": ("wall clock", 1),
}
# These texts end with Z, although their columns have no zone.
_ISO_TIMESTAMP = "io.debezium.time.IsoTimestamp"
_ISO_TEXTS = (_ISO_TIMESTAMP, "io.debezium.time.IsoDate", "io.debezium.time.IsoTime")
# Only in declarations: the units of epoch numbers, in ns.
EPOCH_UNITS = {"s": 1_000 * _MILLISECOND_NS, "ms": _MILLISECOND_NS, "us": _MICROSECOND_NS, "ns": 1}
NAMES = (*_TIMES, *_ISO_TEXTS, DECIMAL, VARIABLE_DECIMAL)
_DECLARED_TIMES: dict[str, tuple[TimeKind, int]] = {name: ("instant", unit) for name, unit in EPOCH_UNITS.items()}
DECLARED_NAMES = (*NAMES, *EPOCH_UNITS, TEXT)
_QUOTED_INTEGER = re.compile(r"-?[0-9]{1,19}(\.0+)?")
_DECLARED_DECIMAL = re.compile(re.escape(DECIMAL) + r"\((-?[0-9]{1,4})\)")


class EncodedTime(int):
    """An integer that counts units of ``unit_ns`` nanoseconds. Numeric fields get the integer, all others its `isoformat`."""

    kind: TimeKind
    unit_ns: int

    def __new__(cls, number: int, kind: TimeKind, unit_ns: int) -> Self:
        encoded = super().__new__(cls, number)
        encoded.kind = kind
        encoded.unit_ns = unit_ns
        return encoded

    def isoformat(self) -> str:
        """Return the time as ISO 8601, rounded down to microseconds. Only an instant has a zone."""
        micros = self * self.unit_ns // _MICROSECOND_NS
        if self.kind == "time of day":
            # MySQL's TIME can be negative, or longer than a day.
            hours, rest = divmod(abs(micros), 3_600_000_000)
            within_hour = (_EPOCH + timedelta(microseconds=rest)).time().isoformat().removeprefix("00")
            return f"{'-' if micros < 0 else ''}{hours:02}{within_hour}"
        try:
            moment = _EPOCH + timedelta(microseconds=micros)
        except OverflowError:
            return format_infinity(micros)
        if self.kind == "date":
            return moment.date().isoformat()
        return (moment.replace(tzinfo=UTC) if self.kind == "instant" else moment).isoformat()


@dataclass(frozen=True, slots=True)
class LogicalType:
    """A logical type, named by one of `DECLARED_NAMES`. ``scale`` is that of a decimal, as its schema has it."""

    name: str
    scale: object = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the type that a declaration names.

        Raises:
            ValueError: there is no such type.
        """
        if decimal := _DECLARED_DECIMAL.fullmatch(text):
            return cls(DECIMAL, decimal[1])
        if text not in DECLARED_NAMES or text == DECIMAL:
            raise ValueError(f"{text!r} is not a logical type")
        return cls(text)

    def decode(self, value: Any) -> Any:
        """Return what a value means. One in another representation, such as a decimal as a JSON number, is unchanged.

        As ``io.debezium.time.Date``, 20514 is 2026-03-02; as a decimal of scale 2, "B8Y=" is 19.90.
        """
        if self.name in _TIMES or self.name in EPOCH_UNITS:
            kind, unit_ns = _TIMES.get(self.name) or _DECLARED_TIMES[self.name]
            if isinstance(value, datetime) and kind == "wall clock":
                return value.replace(tzinfo=None)
            number = _as_integer(value)
            return value if number is None else EncodedTime(number, kind, unit_ns)
        if self.name == DECIMAL and isinstance(value, str | bytes):
            return decode_decimal(value, self.scale)
        if self.name == VARIABLE_DECIMAL and isinstance(value, dict):
            return decode_decimal(value.get("value"), value.get("scale"))
        if self.name in _ISO_TEXTS and isinstance(value, str):
            text = value.removesuffix("Z")
            return _parse_wall_clock(text) if self.name == _ISO_TIMESTAMP else text
        return value


def find_logical_type(node: Mapping[str, Any]) -> LogicalType | None:
    """Return the type of a node of an Avro schema, of Connect's own schema, or of a JSON Schema, if it has one."""
    name = next((node[key] for key in ("connect.name", "name", "title", "logicalType") if node.get(key) in NAMES), None)
    if name is None:
        return None
    parameters = node.get("connect.parameters") or node.get("parameters")
    scale = parameters.get("scale") if isinstance(parameters, dict) else None
    return LogicalType(name, node.get("scale", 0) if scale is None else scale)


def format_infinity(since_epoch: int) -> str:
    """Return "infinity" or "-infinity" for a time outside the years 1 to 9999, which is how PostgreSQL's infinities arrive."""
    return "infinity" if since_epoch > 0 else "-infinity"


def widen_float(value: float) -> float:
    """Return the shortest decimal number that a 32-bit float stands for: 21.3, and not 21.299999237060547."""
    return float(str(np.float32(value)))


def decode_decimal(unscaled: Any, scale: Any) -> Decimal:
    """Return a big-endian two's complement, as bytes or in Base64, times 10^−scale.

    If it is invalid, return NaN, which only fails a record whose field reads it.
    """
    try:
        data = unscaled if isinstance(unscaled, bytes) else base64.b64decode(unscaled, validate=True)
        exponent = -int(scale)
    except ValueError, TypeError, OverflowError:
        return Decimal("NaN")
    if len(data) > MAX_DECIMAL_BYTES or abs(exponent) > MAX_SCALE:
        return Decimal("NaN")
    # Arithmetic would round to 28 digits.
    sign, digits, _ = Decimal(int.from_bytes(data, "big", signed=True)).as_tuple()
    return Decimal((sign, digits + (0,) * max(exponent, 0), min(exponent, 0)))


def decode_paths(document: Any, types: Mapping[str, LogicalType]) -> Any:
    """Return a record in which the values at some paths are decoded."""
    for path, logical_type in types.items():
        if (steps := resolve_path(document, path)) is not None:
            document = _decode_at(document, steps, logical_type)
    return document


def _decode_at(value: Any, steps: PathParts, logical_type: LogicalType) -> Any:
    if not steps:
        return list(map(logical_type.decode, value)) if isinstance(value, list) else logical_type.decode(value)
    step = steps[0]
    if isinstance(value, dict) and step in value:
        return value | {step: _decode_at(value[step], steps[1:], logical_type)}
    if not isinstance(value, list):
        return value
    if step.isdecimal():
        return [_decode_at(item, steps[1:], logical_type) if i == int(step) else item for i, item in enumerate(value)]
    return [_decode_at(item, steps, logical_type) if isinstance(item, dict) else item for item in value]


def _as_integer(value: Any) -> int | None:
    """Return a whole number, also from "7" and 7.0: programs that pass JSON on write 64-bit integers like that."""
    if isinstance(value, str):
        return int(Decimal(value)) if _QUOTED_INTEGER.fullmatch(value) else None
    if isinstance(value, float):
        # By its shortest text: the binary value of a time in nanoseconds may be in the previous millisecond.
        return int(Decimal(str(value))) if value.is_integer() else None
    return value if isinstance(value, int) and not isinstance(value, bool) else None


def _parse_wall_clock(text: str) -> EncodedTime | str:
    try:
        micros = (datetime.fromisoformat(text) - _EPOCH) // timedelta(microseconds=1)
    except ValueError, TypeError:
        return text
    return EncodedTime(micros, "wall clock", _MICROSECOND_NS)
