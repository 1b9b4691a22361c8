"""Payload mappings, which turn a device's JSON of any structure into sensor readings or the rows of a table.

The gateway applies them to MQTT messages and HTTP bodies, and the copier uses them to find measures in external records. A
mapping names the object with the measures, and says where the other fields are: in the payload, or in a level of the MQTT topic.

Mappings are read from TOML files, and the "presets" are those that fluvial ships. Apart from that, the module is pure.
"""

import re
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property, partial
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import BaseModel, ConfigDict, ValidationError, field_validator

from fluvial.errors import SettingsError
from fluvial.producers.convert.json_values import load_json
from fluvial.producers.convert.named_fields import (
    CONTEXT,
    EVENT_TIME,
    MAX_DEPTH,
    MAX_NAME_LENGTH,
    METRIC,
    TOO_DEEP,
    UNIT,
    VALUE,
    ReportDropped,
    RowBuilder,
    read_measure,
)
from fluvial.producers.convert.payload_lists import StoredSample, split_samples
from fluvial.producers.convert.sql_scalars import as_text
from fluvial.producers.convert.written_values import EPOCH_NUMBER, EpochMs, StoredTime, UnparsedEvent, WrittenNumber
from fluvial.producers.files.record_paths import resolve_path, value_at

# A local time that occurs twice is the later one, unless that is further in the future than clocks differ.
CLOCK_DIFFERENCE = timedelta(minutes=5)
_PATH = re.compile(r"\{([^{}]+)\}")
_MISSING = object()


class PayloadError(ValueError):
    """A payload cannot be mapped."""


@dataclass(frozen=True, slots=True)
class DeviceMessage:
    """A message, with the named ``levels`` of its MQTT ``topic``. Over HTTP, these are the parameters of the request."""

    topic: str
    levels: Mapping[str, str]
    payload: bytes
    received_ms: int


def _as_written(value: Any) -> str:
    return value.text if isinstance(value, WrittenNumber) else str(value)


class PayloadMapping(BaseModel):
    """One mapping. Texts may contain ``{name}``: a level of the MQTT topic, or a path in the payload such as ``a.b.0``.

    Numbers and booleans at and below ``values`` become readings; their path is the ``metric``. Texts are only values if
    they are numbers, or ``texts`` has their number. For other tables, see `RowBuilder`. ``ignore`` has names that are no
    measures, ``units`` the units by the last name of a path.
    Messages whose topic contains ``skip`` (a regular expression) are ignored, and so are messages without a time whose topic
    contains ``skip_without_time``. Other messages without a time cause ``warning_without_time``. ``default_metric`` names a
    value that has no path. ``hint`` helps when ``values`` is missing.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    topics: tuple[str, ...] = ()
    to: str = "iot.readings"
    payload: Literal["json", "text"] = "json"
    values: str = ""
    fields: Mapping[str, str] = {}
    units: Mapping[str, str] = {}
    texts: Mapping[str, float] = {}
    ignore: frozenset[str] = frozenset()
    skip: re.Pattern[str] | None = None
    skip_without_time: re.Pattern[str] | None = None
    warning_without_time: str = ""
    default_metric: str = "value"
    time_zone: ZoneInfo | None = None
    local_time: Literal["rejected", "received"] = "rejected"
    hint: str = ""

    @field_validator("time_zone", mode="before")
    @classmethod
    def _zone(cls, name: Any) -> ZoneInfo | None:
        return name if name is None or isinstance(name, ZoneInfo) else zone_named(str(name))

    @cached_property
    def _used(self) -> frozenset[str]:
        """The paths of other fields, which are no measures."""
        return frozenset(path for text in (*self.fields.values(), *self.units.values()) for path in _PATH.findall(text))

    def uses(self, name: str) -> bool:
        """Return whether a field or unit needs this name."""
        return name in self._used

    def list_needed_columns(self, levels: Iterable[str]) -> list[str]:
        """Return the columns that this mapping cannot do without, for topics with these named levels."""
        names = [*self.fields, *(name for name in levels if name not in self._used)]
        return [name for name in names if name not in CONTEXT]

    def map_message(
        self, message: DeviceMessage, rows: RowBuilder, drop: ReportDropped, warn: Callable[[str], None]
    ) -> list[Any]:
        """Return the events of a message, `UnparsedEvent` for invalid ones. They lack a time if the message has none.

        ``rows`` fits the events to the target table. ``drop`` gets the names of fields that are not stored, and ``warn`` gets
        `warning_without_time`.
        """
        if self.skip is not None and self.skip.search(message.topic):
            return []
        try:
            content = self._parsed(message.payload)
            measures = _at(content, self.values)
            if measures is _MISSING or measures is None:
                raise PayloadError(f"no {self.values} in the payload" + (f": {self.hint}" if self.hint else ""))
            time = self._read_time(self._text(self.fields.get(EVENT_TIME, ""), message.levels, content, str), message)
            if time is None and self.skip_without_time is not None and self.skip_without_time.search(message.topic):
                return []
            current, stored = split_samples(measures, partial(self._is_kept, rows))
            build = partial(
                self._build_readings if rows.takes_readings else self._build_row, message, content, rows, drop
            )
            current_events = build(time, current)
            events = [event for sample in stored for event in self._build_stored(sample, message, build)]
        except PayloadError as e:
            return [UnparsedEvent(str(e))]
        if time is None and current_events and self.warning_without_time:
            warn(self.warning_without_time)
        return events + current_events

    def find_measures(self, content: Any) -> list[tuple[str, float, str | None]]:
        """Return metric, value and unit of each measure in a decoded payload that has ``values``.

        Raises:
            PayloadError: it is nested too deeply, or has too large a number.
        """
        measures = []
        for path, value in self._list_measures(_at(content, self.values), lambda names: None):
            try:
                measures.append((path or self.default_metric, float(value), self._find_unit(path, {}, content)))
            except OverflowError:
                raise PayloadError(f"{path}: not a finite number") from None
        return measures

    def _parsed(self, payload: bytes) -> Any:
        try:
            return load_json(payload)
        except RecursionError:
            raise PayloadError("nested too deep") from None
        except ValueError:
            if self.payload == "json":
                raise PayloadError("not JSON") from None
            return payload.decode(errors="replace")

    def _is_kept(self, rows: RowBuilder, steps: tuple[str, ...]) -> bool:
        """Return whether `split_samples` must leave a path unchanged: a field or column reads it, or it is ignored."""
        name = ".".join(steps)
        path = f"{self.values}.{name}" if self.values else name
        is_used = any(used == path or re.match(rf"{re.escape(path)}\.\d", used) for used in self._used)
        return is_used or steps[-1] in self.ignore or (not rows.takes_readings and rows.find_column(name) is not None)

    def _build_stored(
        self, sample: StoredSample, message: DeviceMessage, build: Callable[[Any, Any], list[Any]]
    ) -> list[Any]:
        """Return the events of a sample that the device has buffered, which must have a time of its own."""
        try:
            time = None if sample.time is None else self._read_time(str(sample.time), message)
        except PayloadError as e:
            return [UnparsedEvent(str(e))]
        if time is None:
            return [UnparsedEvent("a stored reading has no time, or one without a zone")]
        return build(StoredTime(as_text(time)), sample.values)

    def _build_readings(
        self, message: DeviceMessage, content: Any, rows: RowBuilder, drop: ReportDropped, time: Any, measures: Any
    ) -> list[Any]:
        """Return one reading for each measure."""
        shared = self._find_shared_fields(message, content, time)
        values = list(self._list_measures(measures, drop))
        metrics = metric_names([path or self.default_metric for path, _ in values], shared.get(METRIC))
        readings = []
        for (path, value), metric in zip(values, metrics, strict=True):
            unit = self._find_unit(path, message.levels, content)
            readings.append({**shared, METRIC: metric, VALUE: value, **({} if unit is None else {UNIT: unit})})
        return [event for _, event in rows.fit_readings(readings, drop)]

    def _build_row(
        self, message: DeviceMessage, content: Any, rows: RowBuilder, drop: ReportDropped, time: Any, measures: Any
    ) -> list[Any]:
        """Return one row with a column for each value, or an empty list if there is nothing to store."""
        shared = self._find_shared_fields(message, content, time)
        context = {name: value for name, value in shared.items() if name in CONTEXT}
        labels = {name: value for name, value in shared.items() if name not in CONTEXT and name not in self.fields}
        values = {name: value for name, value in shared.items() if name not in CONTEXT and name in self.fields}
        for path, value in self._list_values(measures, self.values, "", rows):
            name = path or self.default_metric
            is_number = isinstance(value, str) and rows.is_number_column(name)
            values[name] = self.texts.get(value, value) if is_number else value
        if not rows.has_event_time and rows.time_column is not None:
            context.setdefault(EVENT_TIME, EpochMs(message.received_ms))
        row = rows.build_row(context, labels, values, drop) if values else None
        return [] if row is None else [row]

    def _find_shared_fields(self, message: DeviceMessage, content: Any, time: Any) -> dict[str, Any]:
        """Return what the topic and ``fields`` say about all measures."""
        shared: dict[str, Any] = {name: level for name, level in message.levels.items() if name not in self._used}
        shared |= {name: self._text(text, message.levels, content) for name, text in self.fields.items()}
        shared[EVENT_TIME] = time
        return {name: value for name, value in shared.items() if value is not None}

    def _find_unit(self, path: str, levels: Mapping[str, str], content: Any) -> str | None:
        unit = self.units.get(_last_name(path))
        return unit and self._text(unit, levels, content)

    def _list_measures(self, measures: Any, drop: ReportDropped) -> Iterator[tuple[str, Any]]:
        for name, value in self._list_values(measures, self.values, ""):
            number = read_measure(self.texts.get(value, value) if isinstance(value, str) else value)
            if number is not None:
                yield name, number
            elif value is not None:
                drop([name or self.default_metric])

    def _list_values(
        self, value: Any, path: str, name: str, rows: RowBuilder | None = None, depth: int = 0
    ) -> Iterator[tuple[str, Any]]:
        """Yield the single values at and below a value, with their names. An object or list with a column stays whole."""
        if depth > MAX_DEPTH or len(name) > MAX_NAME_LENGTH:  # a long name would be repeated for each number below it
            raise PayloadError(TOO_DEEP)
        if not isinstance(value, dict | list) or (rows is not None and rows.find_column(name) is not None):
            yield name, value
            return
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            below = f"{path}.{key}" if path else str(key)
            if key not in self.ignore and below not in self._used:
                yield from self._list_values(inner, below, f"{name}.{key}" if name else str(key), rows, depth + 1)

    def _text(
        self, text: str, levels: Mapping[str, str], content: Any, write: Callable[[Any], str] = _as_written
    ) -> str | None:
        """Return a text with each ``{name}`` replaced by its value, or None if a value is missing."""
        found = {p: levels[p] if p in levels else _at(content, p) for p in _PATH.findall(text)}
        if any(v is _MISSING or v is None or isinstance(v, dict | list) for v in found.values()):
            return None
        return _PATH.sub(lambda m: write(found[m[1]]), text)

    def _read_time(self, text: str | None, message: DeviceMessage) -> Any:
        """Return a time in a form that the gateway's validation accepts, or None if the time of receipt applies."""
        if not text or text == "{}":
            return None
        if EPOCH_NUMBER.fullmatch(text):
            return text
        try:
            moment = datetime.fromisoformat(text)
        except ValueError:
            return text
        if moment.tzinfo is not None:
            return text
        if self.time_zone is None:
            if self.local_time == "received":
                return None
            raise PayloadError(f"{text}: a time without a zone; set gateway.mqtt_time_zone")
        later = moment.replace(tzinfo=self.time_zone, fold=1).timestamp() * 1000
        if later > message.received_ms + CLOCK_DIFFERENCE.total_seconds() * 1000:
            later = moment.replace(tzinfo=self.time_zone, fold=0).timestamp() * 1000
        return EpochMs(later)


def zone_named(name: str) -> ZoneInfo:
    """Return a time zone.

    Raises:
        ValueError: it does not exist.
    """
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, OSError, ValueError:
        raise ValueError(f"{name!r} is not a time zone such as Europe/Berlin") from None


def _at(content: Any, path: str) -> Any:
    """Return the value at a path such as ``a.b.0``, as in an import; the empty path is the whole content."""
    steps = resolve_path(content, path) if path else ()
    return _MISSING if steps is None else value_at(content, steps)


def _last_name(path: str) -> str:
    """Return the last name of a path that is not a position in a list."""
    return next((name for name in reversed(path.split(".")) if not name.isdecimal()), "")


def metric_names(names: Sequence[str], given: str | None) -> Sequence[str]:
    """Return the metrics of a message's measures. ``given`` is a metric for the whole message, such as a level of its topic.

    It replaces the name of a single measure. Different measures keep their names after it, or they would be one series.
    """
    if given is None:
        return names
    return [given] * len(names) if len(set(names)) == 1 else [f"{given}.{name}" for name in names]


def load_mappings(path: Path | None, time_zone: str | None = None) -> dict[str, PayloadMapping]:
    """Return the presets and the mappings of a TOML file, by name. ``time_zone`` is the default for local times.

    Raises:
        SettingsError: the file cannot be read, or a mapping is invalid.
    """
    preset_text = files("fluvial.producers.gateway").joinpath("mqtt_presets.toml").read_text("utf-8")
    tables: dict[str, Any] = tomllib.loads(preset_text)
    if path is not None:
        try:
            tables |= tomllib.loads(path.read_text("utf-8"))
        except (OSError, ValueError) as e:
            raise SettingsError(f"gateway.mqtt_mappings: {path}: {e}", hint="use a readable TOML file") from None
    try:
        zone = {} if time_zone is None else {"time_zone": zone_named(time_zone)}
    except ValueError as e:
        raise SettingsError(f"gateway.mqtt_time_zone: {e}", hint="use a name of the IANA time zone database") from None
    found = {}
    for name, table in tables.items():
        try:
            # A mapping that asks for the time of receipt distrusts the zone of its devices; only its own zone overrides that.
            has_default_zone = isinstance(table, dict) and table.get("local_time") != "received"
            found[name] = PayloadMapping.model_validate({**zone, **table} if has_default_zone else table)
        except ValidationError as e:
            first = e.errors()[0]
            where = ".".join(map(str, (name, *first["loc"])))
            raise SettingsError(
                f"gateway.mqtt_mappings: {where}: {first['msg'].removeprefix('Value error, ')}",
                hint="docs/reference/gateway.md describes the keys of a mapping",
            ) from None
    return found
