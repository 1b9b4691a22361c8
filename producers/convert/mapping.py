"""Payload mappings: JSON of any structure → sensor readings, one for each number. Pure, except for reading their files.

A mapping names the object with the measures, and where the other fields are: in the payload or in the MQTT topic.
"""

import json
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from functools import cached_property
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import BaseModel, ConfigDict, ValidationError, field_validator

from fluvial.errors import SettingsError
from fluvial.producers.convert.written_values import WrittenNumber, parse_float
from fluvial.producers.files.record_paths import resolve_path, value_at
from fluvial.producers.gateway.device_times import EPOCH_NUMBER, time_of_receipt
from fluvial.producers.gateway.validation import EpochMs, UnparsedEvent

MAX_NAME_LENGTH, MAX_DEPTH = 1024, 16
# A local time that occurs twice is the later one, unless that is further in the future than clocks differ.
CLOCK_DIFFERENCE = timedelta(minutes=5)
_PATH = re.compile(r"\{([^{}]+)\}")
_MISSING = object()


class PayloadError(ValueError):
    """A payload cannot be mapped."""


def _as_written(value: Any) -> str:
    return value.text if isinstance(value, WrittenNumber) else str(value)


class PayloadMapping(BaseModel):
    """One mapping. Texts may contain ``{name}``: a level of the MQTT topic, or a path in the payload such as ``a.b.0``.

    Numbers and booleans at and below ``values`` become readings; their path is the ``metric``. Texts are only values if
    ``texts`` has their number. ``ignore`` has names that are no measures, ``units`` the units by the last name of a path.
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

    def event_fields(self, levels: Iterable[str]) -> list[str]:
        """Return the event fields that this mapping sets, for topics with these named levels."""
        return ["value", "metric", *self.fields, *(name for name in levels if name not in self._used)]

    def readings(
        self,
        mqtt_topic: str,
        levels: Mapping[str, str],
        payload: bytes,
        received_ms: int,
        numbers: Iterator[int] | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> list[Any]:
        """Return the readings of a message, `UnparsedEvent` if it is invalid.

        ``levels`` are the named levels of its topic. Readings without a time get the time of receipt, and a ``sequence``
        from ``numbers``, since several may arrive at the same time. ``warn`` gets `warning_without_time`.
        """
        if self.skip is not None and self.skip.search(mqtt_topic):
            return []
        try:
            content = self._parsed(payload)
            measures = _at(content, self.values)
            if measures is _MISSING or measures is None:
                raise PayloadError(f"no {self.values} in the payload" + (f": {self.hint}" if self.hint else ""))
            shared = {
                name: self._text(text, levels, content) for name, text in self.fields.items() if name != "event_time"
            }
            known = {**{k: v for k, v in levels.items() if k not in self._used}, **shared}
            common = {k: v for k, v in known.items() if v is not None}
            time = self._time(levels, content, received_ms)
            values = list(self._measures(measures, self.values, ""))
        except PayloadError as e:
            return [UnparsedEvent(str(e))]
        if time is None and values:
            if self.skip_without_time is not None and self.skip_without_time.search(mqtt_topic):
                return []
            if self.warning_without_time and warn is not None:
                warn(self.warning_without_time)
        metrics = metric_names([path or self.default_metric for path, _ in values], common.get("metric"))
        events = []
        for (path, value), metric in zip(values, metrics, strict=True):
            unit = self.units.get(_last_name(path))
            when = {"event_time": time} if time is not None else time_of_receipt(received_ms, numbers)
            event = {**common, "metric": metric, **when, "value": value}
            events.append(event if unit is None else {**event, "unit": self._text(unit, levels, content)})
        return events

    def find_measures(self, content: Any) -> list[tuple[str, float, str | None]]:
        """Return metric, value and unit of each measure in a decoded payload that has ``values``.

        Raises:
            PayloadError: it is nested too deeply, or has too large a number.
        """
        measures = []
        for path, value in self._measures(_at(content, self.values), self.values, ""):
            unit = self.units.get(_last_name(path))
            measures.append((path or self.default_metric, value, unit and self._text(unit, {}, content)))
        return measures

    def _parsed(self, payload: bytes) -> Any:
        try:
            return json.loads(payload, parse_float=parse_float)
        except RecursionError:
            raise PayloadError("nested too deep") from None
        except ValueError:
            if self.payload == "json":
                raise PayloadError("not JSON") from None
            return payload.decode(errors="replace")

    def _measures(self, value: Any, path: str, name: str, depth: int = 0) -> Iterator[tuple[str, float]]:
        """Yield the numbers at and below a value, with their names."""
        if depth > MAX_DEPTH or len(name) > MAX_NAME_LENGTH:  # a long name would be repeated for each number below it
            raise PayloadError("nested too deep, or a name that is too long")
        if isinstance(value, str):
            value = self.texts.get(value)
        if isinstance(value, int | float | Decimal):
            try:
                yield name, float(value)
            except OverflowError:
                raise PayloadError(f"{name}: not a finite number") from None
        elif isinstance(value, dict | list):
            for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
                below = f"{path}.{key}" if path else str(key)
                if key not in self.ignore and below not in self._used:
                    yield from self._measures(inner, below, f"{name}.{key}" if name else str(key), depth + 1)

    def _text(
        self, text: str, levels: Mapping[str, str], content: Any, write: Callable[[Any], str] = _as_written
    ) -> str | None:
        """Return a text with its names replaced, or None if one of them is missing."""
        found = {p: levels[p] if p in levels else _at(content, p) for p in _PATH.findall(text)}
        if any(v is _MISSING or v is None or isinstance(v, dict | list) for v in found.values()):
            return None
        return _PATH.sub(lambda m: write(found[m[1]]), text)

    def _time(self, levels: Mapping[str, str], content: Any, received_ms: int) -> Any:
        """Return the time of a message as `EventValidator` accepts it, or None for the time of receipt."""
        text = self._text(self.fields.get("event_time", "{}"), levels, content, str)  # 1.7E9 is a time, too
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
        if later > received_ms + CLOCK_DIFFERENCE.total_seconds() * 1000:
            later = moment.replace(tzinfo=self.time_zone, fold=0).timestamp() * 1000
        return EpochMs(later)


def zone_named(name: str) -> ZoneInfo:
    """Return a time zone.

    Raises:
        ValueError: it does not exist.
    """
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, OSError, ValueError):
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
