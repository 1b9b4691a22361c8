"""Converts SenML (RFC 8428) to sensor readings, for the gateway and imports.

A "pack" is a list of records, and each record with a value becomes one reading. Base values, such as the base name ``bn`` and the
base time ``bt``, apply to all later records of their pack.
"""

import re
from decimal import Decimal
from typing import Any

from fluvial.producers.convert.values import is_quoted_number
from fluvial.producers.convert.written_values import EpochMs, ReceiptMs, UnparsedEvent, parse_float

# CBOR labels (RFC 8428, table 4).
LABELS = {
    -1: "bver", -2: "bn", -3: "bt", -4: "bu", -5: "bv", -6: "bs",
    0: "n", 1: "u", 2: "v", 3: "vs", 4: "vb", 5: "s", 6: "t", 7: "ut", 8: "vd",
}  # fmt: skip
_KNOWN_LABELS = frozenset(LABELS.values())
BASE_LABELS = frozenset({"bver", "bn", "bt", "bu", "bv", "bs"})
VALUE_LABELS = frozenset({"v", "vb", "vs", "vd", "s"})
# Times below this are relative to now (RFC 8428, section 4.5.3).
RELATIVE_BELOW = 2**28
MAX_TEXT_LENGTH = 1024
VERSION = 10
# Device identifiers that contain ":". Names often begin with one: URNs (urn:dev:ow:…, RFC 9039; urn:uuid:…), IPv6
# addresses (RFC 8428, section 5.1.7) and hardware addresses of 6 or 8 bytes.
DEVICE = re.compile(
    r"(?:urn:(?:epc:[^:/]+:[^:/]+|(?:dev|gsma):[^:/]+|[^:/]+):[^:/]+"
    r"|(?:[0-9a-f]{1,4}:){7}[0-9a-f]{1,4}|(?=[0-9a-f:]{0,39}::)[0-9a-f:]{2,39}|(?:[0-9a-f]{2}:){5}[0-9a-f]{2})(?=[:/]|$)",
    re.IGNORECASE,
)
# Devices send their position and battery level under the same name as what they measure (RFC 8428, section 5.1.3).
METRIC_UNITS = ("lat", "lon", "%EL", "EL")


class SenmlError(ValueError):
    """The record is not valid SenML."""


def parse_senml(pack: Any, now_ms: int, sensor: str | None = None) -> list[Any]:
    """Return a reading (the fields of a SensorReading) per record with a value, or an `UnparsedEvent` with the reason.

    The last ":" or "/" of the resolved name separates device and metric, but never inside a device identifier. A name
    without a metric has the metric "value" (for positions and battery levels: the unit). If ``sensor`` is given, a
    plain name is the metric. Records with data or only a sum are not readings.
    """
    return [reading for _, reading in parse_senml_records(pack, now_ms, sensor)]


def parse_senml_records(pack: Any, now_ms: int, sensor: str | None = None) -> list[tuple[int, Any]]:
    """Return the readings of `parse_senml`, each after the index of its record. Records with only base values have none."""
    if not isinstance(pack, list):
        return [(0, UnparsedEvent("a SenML pack must be a list"))]
    out: list[tuple[int, Any]] = []
    base: dict[str, Any] = {}
    for place, record in enumerate(pack):
        if not isinstance(record, dict):
            out.append((place, UnparsedEvent("a SenML record must be an object")))
            continue
        fields: dict[Any, Any] = {LABELS.get(label, label): value for label, value in record.items()}
        if has_base := not BASE_LABELS.isdisjoint(fields):
            base |= {label: fields[label] for label in BASE_LABELS.intersection(fields)}
        if not VALUE_LABELS.isdisjoint(fields):
            out.append((place, _reading(fields, base, now_ms, sensor)))
        elif not has_base:
            out.append((place, UnparsedEvent("a SenML record without a value")))
    return out


def _reading(fields: dict[str, Any], base: dict[str, Any], now_ms: int, sensor: str | None) -> Any:
    try:
        name = _text(base.get("bn")) + _text(fields.get("n"))
        unit = _text(fields["u"]) if "u" in fields else _text(base["bu"]) if "bu" in base else None
        if not _KNOWN_LABELS.issuperset(fields) and any(str(label).endswith("_") for label in fields):
            raise SenmlError("unsupported mandatory field (its name ends in _)")
        if _number(base.get("bver", VERSION)) > VERSION:  # RFC 8428, section 4.4: later versions may be incompatible
            raise SenmlError(f"unsupported version {base['bver']}; the latest supported version is {VERSION}")
        if not name:
            raise SenmlError("no name")
        if "vb" in fields:
            if fields["vb"] not in (True, False):
                raise SenmlError("vb is neither true nor false")
            value: Any = bool(fields["vb"])
        elif "v" in fields:
            value = _number(fields["v"]) + _number(base["bv"]) if "bv" in base else _as_value(fields["v"])
        elif isinstance(fields.get("vs"), str):
            value = fields["vs"]
        else:
            raise SenmlError("not a number, a boolean or a text")
        seconds = _number(base.get("bt", 0)) + _number(fields.get("t", 0))
        at = ReceiptMs(now_ms + round(seconds * 1000)) if seconds < RELATIVE_BELOW else EpochMs(round(seconds * 1000))
    except SenmlError as e:
        return UnparsedEvent(f"SenML: {e}")
    except TypeError, ValueError, OverflowError:
        return UnparsedEvent("SenML: a value, sum or time that is not a number")
    device, metric = _split_name(name, sensor)
    if not metric:
        metric = unit if unit in METRIC_UNITS else "value"
    return {
        "sensor_id": sensor or device, "metric": metric, "event_time": at, "value": value,
        "unit": unit,
    }  # fmt: skip


def _split_name(name: str, sensor: str | None) -> tuple[str, str]:
    """Split a resolved name into device and metric; either may be empty."""
    identifier = DEVICE.match(name)
    cut = max(name.rfind(":"), name.rfind("/"))
    if (identifier.end() if identifier else 1) <= cut < len(name) - 1:
        return name[:cut], name[cut + 1 :]
    name = name.rstrip(":/")
    return ("", name) if sensor and not identifier else (name, "")


def _text(value: Any) -> str:
    if value is None:
        return ""
    if not isinstance(value, str):
        raise SenmlError("a name or unit that is not a text")
    if len(value) > MAX_TEXT_LENGTH:  # a base name applies to every record, so a small pack could become huge
        raise SenmlError(f"a name or unit of more than {MAX_TEXT_LENGTH:,} characters")
    return value


def _as_value(value: Any) -> Any:
    """Return a number with all of its digits, for a column of decimals."""
    return value if isinstance(value, Decimal) else _number(value)


def _number(value: Any) -> int | float:
    if isinstance(value, (float, int)) and not isinstance(value, bool):
        return value
    if isinstance(value, Decimal):  # CBOR's decimal fractions
        return float(value)
    if isinstance(value, str) and is_quoted_number(value):
        return parse_float(value.strip())
    raise TypeError
