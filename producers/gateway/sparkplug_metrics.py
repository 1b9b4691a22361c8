"""Reads the values of Sparkplug B's metrics (Sparkplug 3.0, 6.4): scalars, arrays, data sets and templates. Pure.

Each value becomes a reading for the gateway's MQTT bridge, or an `UnparsedEvent` that says why it is none. A "birth" is the
message in which a node defines the name and type of each metric; later messages may have only its numeric alias. A "template" is
a metric that has other metrics as its members, whose paths are ``template/member``.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from fluvial.producers.convert.named_fields import (
    EVENT_TIME,
    MAX_NAME_LENGTH,
    METRIC,
    SENSOR_ID,
    TOO_DEEP,
    VALUE,
    read_measure,
)
from fluvial.producers.convert.written_values import EpochMs, UnparsedEvent
from fluvial.schemas import sparkplug_pb2 as pb

type Metric = pb.Payload.Metric
# The path and type of each metric of a birth, by alias. Metrics without an alias have negative numbers instead.
type Names = dict[int, tuple[str, int]]

UNKNOWN_TYPE, BOOLEAN_ARRAY, STRING_ARRAY, TIME_ARRAY = 0, 32, 33, 34
# The bits of the signed types, which travel as unsigned integers of 32 or 64 bits.
SIGNED = {1: 8, 2: 16, 3: 32, 4: 64}
INTEGER_FIELD_BITS = {"int_value": 32, "long_value": 64}
# The fields whose values mean the same with any datatype.
PLAIN_FIELDS = frozenset({"float_value", "double_value", "boolean_value", "string_value"})
# The items of the arrays of numbers, as codes of `struct`: Int8 to Int64, UInt8 to UInt64, Float, Double and DateTime.
ARRAY_ITEMS = dict(zip((*range(22, 32), TIME_ARRAY), "bhiqBHIQfdq", strict=True))
ARRAY_TYPES = frozenset({*ARRAY_ITEMS, BOOLEAN_ARRAY, STRING_ARRAY})
# A few bytes of booleans would otherwise become millions of readings.
MAX_BOOLEANS = 1 << 16
GOOD_QUALITY = 192
QUALITY_NAMES = {0: "bad", 500: "stale"}


class _UnreadableError(ValueError):
    """A value cannot be stored."""


class Definitions:
    """The metrics that a birth defines."""

    def __init__(self, names: Names) -> None:
        self._by_alias = names
        self._by_path = {path: (path, datatype) for path, datatype in names.values()}

    def find(self, metric: Metric, folder: str = "") -> tuple[str, int] | None:
        """Return the path and type that a metric has in the birth. ``folder`` is the path of its template, and a slash."""
        if not _is_alias(metric):
            return self._by_path.get(_join(folder, metric.name))
        definition = self._by_alias.get(metric.alias)
        # Some nodes use the same aliases in each instance of a template.
        return definition if definition and (not folder or str(definition[0]).startswith(folder)) else None

    def lacks(self, metric: Metric, folder: str = "") -> bool:
        """Return whether a metric cannot be read without another birth."""
        if (_is_alias(metric) or _needs_type(metric)) and self.find(metric, folder) is None:
            return True
        if not metric.HasField("template_value"):
            return False
        path, _ = self.find(metric, folder) or (_join(folder, metric.name), UNKNOWN_TYPE)
        return any(self.lacks(member, f"{path}/") for member in _list_members(metric))


NO_DEFINITIONS = Definitions({})


def name_sensor(mqtt_topic: str) -> str:
    """Return ``group/node`` or ``group/node/device`` for a topic such as ``spBv1.0/group/DDATA/node/device``."""
    levels = mqtt_topic.split("/")
    return "/".join(levels[1:2] + levels[3:])


def list_names(metrics: Iterable[Metric]) -> Names:
    """Return the names of a birth's metrics, and of the members of its templates."""
    names: Names = {}
    # The list grows while it is read, so members come last and cannot take the alias of a metric.
    paths = [(metric.name, metric) for metric in metrics]
    for number, (path, metric) in enumerate(paths, 1):
        has_own_alias = metric.HasField("alias") and metric.alias not in names
        names[metric.alias if has_own_alias else -number] = path, metric.datatype
        if metric.HasField("template_value") and len(path) <= MAX_NAME_LENGTH:
            paths += [(_join(f"{path}/", member.name), member) for member in _list_members(metric)]
    return names


def read_metrics(
    metrics: Iterable[Metric], definitions: Definitions, sensor: str, time_ms: int, folder: str = ""
) -> Iterator[dict[str, Any] | UnparsedEvent]:
    """Yield a reading for each metric, and for each member of a template, whose name is ``template/member``.

    An array is a list, a data set a list of objects, and null is None. ``time_ms`` is for metrics without a time of their own.
    """
    for metric in metrics:
        definition = definitions.find(metric, folder)
        if definition is None and _is_alias(metric):
            yield UnparsedEvent(f"unknown alias {metric.alias}: no birth has named it")
            continue
        path, announced_type = definition or (_join(folder, metric.name), UNKNOWN_TYPE)
        if not isinstance(path, str):  # proto2 does not check that strings are UTF-8
            yield UnparsedEvent("a metric whose name is not UTF-8")
            continue
        kind = metric.WhichOneof("value")
        if (kind is None and not metric.is_null) or _is_control(path):
            continue
        own_time_ms = metric.timestamp if metric.HasField("timestamp") else time_ms
        try:
            if not metric.is_null and metric.HasField("properties"):
                _require_good_quality(metric.properties)
            if metric.is_null:
                value = None
            elif kind in PLAIN_FIELDS:
                value = getattr(metric, kind)
            elif kind == "template_value":
                _require_short(path)
                yield from read_metrics(_list_members(metric), definitions, sensor, own_time_ms, f"{path}/")
                continue
            else:
                value = _read_value(metric, path, metric.datatype or announced_type)
            yield {SENSOR_ID: sensor, METRIC: path, EVENT_TIME: EpochMs(own_time_ms), VALUE: value}
        except _UnreadableError as error:
            yield UnparsedEvent(f'{error}: "{path[:MAX_NAME_LENGTH]}"')


def split_readings(readings: Iterable[Any]) -> list[Any]:
    """Return the readings for a table of readings: one for each item of an array or data set, as ``phases.0``.

    Texts and bytes are rejected. Null stays, for the table to store or reject.
    """
    single_readings: list[Any] = []
    for reading in readings:
        if isinstance(reading, UnparsedEvent) or type(reading[VALUE]) in (int, float):
            single_readings.append(reading)
        elif isinstance(value := reading[VALUE], list | dict):
            items = enumerate(value) if isinstance(value, list) else value.items()
            single_readings += split_readings(
                {**reading, METRIC: f"{reading[METRIC]}.{name}", VALUE: item} for name, item in items
            )
        elif (number := read_measure(value)) is not None or value is None:
            single_readings.append({**reading, VALUE: number})
        else:
            single_readings.append(UnparsedEvent(f'a table of readings takes only numbers: "{reading[METRIC]}"'))
    return single_readings


def _join(folder: str, name: str) -> str:
    """Return the path of a metric. A name that is not UTF-8 stays bytes."""
    return folder + name if isinstance(name, str) else name


def _is_alias(metric: Metric) -> bool:
    return metric.HasField("alias") and not metric.name


def _is_control(name: str | bytes) -> bool:
    return isinstance(name, str) and (name == "bdSeq" or name.startswith("Node Control/"))


def _needs_type(metric: Metric) -> bool:
    """Return whether a metric has no type, and a value that depends on it.

    Bytes may be an array, and the highest bit of an integer may be the sign of some signed type.
    """
    if metric.datatype != UNKNOWN_TYPE or metric.is_null or _is_control(metric.name):
        return False
    kind = metric.WhichOneof("value")
    if kind in INTEGER_FIELD_BITS:
        return getattr(metric, kind).bit_length() in SIGNED.values()
    return bool(kind == "bytes_value")


def _list_members(metric: Metric) -> list[Metric]:
    """Return the members and parameters of a template's instance. A definition only has their defaults."""
    template = metric.template_value
    if template.is_definition:
        return []
    members = list(template.metrics)
    for parameter in template.parameters:
        if kind := parameter.WhichOneof("value"):
            value = getattr(parameter, kind)
            field: dict[str, Any] = {kind: _as_text(value) if kind == "string_value" else value}
            members.append(pb.Payload.Metric(name=_as_text(parameter.name), datatype=parameter.type, **field))
    return members


def _as_text(text: str | bytes) -> str:
    return text if isinstance(text, str) else text.decode(errors="backslashreplace")


def _require_short(name: str | bytes) -> None:
    """Refuse a long name of a structure, because the name is repeated for each value in it."""
    if len(name) > MAX_NAME_LENGTH:
        raise _UnreadableError(TOO_DEEP)


def _require_good_quality(properties: pb.Payload.PropertySet) -> None:
    for name, quality in zip(properties.keys, properties.values, strict=False):
        if name == "Quality" and not quality.is_null:
            kind = quality.WhichOneof("value")
            code: Any = getattr(quality, kind) if kind else "unknown"
            if code != GOOD_QUALITY:
                raise _UnreadableError(f"a value whose quality is {QUALITY_NAMES.get(code, code)}")


def _read_value(metric: Metric, path: str, datatype: int) -> Any:
    if datatype == UNKNOWN_TYPE and _needs_type(metric):
        what = "a value that may be an array" if metric.HasField("bytes_value") else "an integer that may be negative"
        raise _UnreadableError(f"{what}: no birth has stated its datatype")
    if datatype in ARRAY_TYPES and metric.HasField("bytes_value"):
        _require_short(path)
        try:
            return _read_array(metric.bytes_value, datatype)
        except struct.error, ValueError:
            raise _UnreadableError("an array whose bytes do not fit its datatype, or that is too long") from None
    if metric.HasField("dataset_value"):
        _require_short(path)
        return _read_data_set(metric.dataset_value)
    return _read_scalar(metric, datatype)


def _read_scalar(holder: Metric | pb.Payload.DataSet.DataSetValue, datatype: int) -> Any:
    kind = holder.WhichOneof("value")
    if kind is None:
        return None
    if kind == "extension_value":
        raise _UnreadableError("a value in a vendor's extension")
    value = getattr(holder, kind)
    if kind in INTEGER_FIELD_BITS and datatype in SIGNED:
        bits = min(SIGNED[datatype], INTEGER_FIELD_BITS[kind])
        value &= (1 << bits) - 1
        value -= (1 << bits) if value >> (bits - 1) else 0
    return value


def _read_data_set(data_set: pb.Payload.DataSet) -> list[dict[str, Any]]:
    columns = list(map(_as_text, data_set.columns))
    _require_short(max(columns, key=len, default=""))
    sizes = {len(columns), len(set(columns)), len(data_set.types), *(len(row.elements) for row in data_set.rows)}
    if len(sizes) > 1:
        raise _UnreadableError("a data set whose rows do not fit its columns")
    rows = (map(_read_scalar, row.elements, data_set.types, strict=True) for row in data_set.rows)
    return [dict(zip(columns, values, strict=True)) for values in rows]


def _read_array(data: bytes, datatype: int) -> list[Any]:
    """Return the items, which are little-endian. Raises `struct.error` or ValueError if the bytes are no such array."""
    if datatype == STRING_ARRAY:
        return data.decode().removesuffix("\0").split("\0") if data else []
    if datatype == BOOLEAN_ARRAY:
        (count,) = struct.unpack_from("<I", data)
        if count > min(MAX_BOOLEANS, 8 * (len(data) - 4)):
            raise ValueError(count)
        return list(map(bool, np.unpackbits(np.frombuffer(data, np.uint8, offset=4), count=count)))
    return [item for (item,) in struct.iter_unpack(f"<{ARRAY_ITEMS[datatype]}", data)]
