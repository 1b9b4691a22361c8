"""`External`: the declaration of a Kafka topic that another system writes, and of how its records become events.

It is the ``source`` of a `Topic` or SQL table. The copier reads it and converts the records. This module only checks the
declaration.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal, NoReturn, get_args

from fluvial.base.formats.parsing.arguments import CheckedArguments
from fluvial.errors import PipelineError

Format = Literal["json", "avro", "protobuf", "debezium"]
TimeUnit = Literal["auto", "s", "ms", "us", "ns"]

# Paths of what a record has besides its value.
KEY = "$key"
TIMESTAMP = "$timestamp"
PARTITION = "$partition"
OFFSET = "$offset"
HEADERS = "$headers."
# The object ``source`` of a change event of Debezium.
SOURCE = "$source"
# The fields that ``values`` sets.
METRIC = "metric"
VALUE = "value"
UNIT = "unit"

_NAMED_STARTS = ("earliest", "latest")
_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}")
_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")


@dataclass(frozen=True, slots=True)
class External(metaclass=CheckedArguments):
    """A topic of another system, as the ``source`` of a `Topic`. fluvial only reads it, and copies its records as events.

    A path such as ``shop.address.0`` names a value in a record. ``$key``, ``$timestamp``, ``$partition``, ``$offset`` and
    ``$headers.NAME`` come from the Kafka record. ``$key.NAME`` is a field of its key, and ``$source.NAME`` one of Debezium's
    ``source``.

    Attributes:
        topic: its full name; ``kafka.topic_prefix`` does not apply.
        format: the format of its values. Avro and Protobuf have Confluent's framing; JSON may have it.
        fields: the path of each field that is not at the top of a record under its own name, or a text with ``{paths}``.
        aliases: for a path, the other path or paths at which records without it have the value, as after a rename.
        defaults: for a path, the value of records without it. None says that null is right for them.
        constants: fields that have the same value in all events.
        where: only records count that have this value, or one of these, at each path.
        explode: the path of a list; each item becomes an event, in which this path is the item.
        time_zone: the zone of times that have none.
        time_unit: the unit of epoch numbers; by default it follows from their size.
        time_format: the format of times, if they are neither ISO 8601 nor epoch numbers, such as ``%d.%m.%Y %H:%M``.
        logical_types: the type of Kafka Connect or Debezium at each path, where no schema names it.
        nulls: texts and numbers that stand for a missing number or time; in a SQL table, for a missing value of any type.
        values: the path of an object ("" is the record); each number in it becomes an event with ``metric`` and ``value``.
        units: with ``values``, the ``unit`` of each measure, by its last name.
        texts: with ``values``, the numbers that texts stand for. Other texts are no measures.
        ignore: with ``values``, names that are no measures.
        start: where the first copier begins: "earliest", "latest", or a time such as "2026-03-01T12:00:00Z". That is
            compared with Kafka's timestamps, and is in UTC unless it has an offset.
    """

    topic: str
    format: Format = "json"
    _: KW_ONLY
    fields: Mapping[str, str] = field(default_factory=dict, hash=False)
    aliases: Mapping[str, str | Sequence[str]] = field(default_factory=dict, hash=False)
    defaults: Mapping[str, str | float | bool | None] = field(default_factory=dict, hash=False)
    constants: Mapping[str, str | float | bool] = field(default_factory=dict, hash=False)
    where: Mapping[str, str | int | bool | Sequence[str | int | bool]] = field(default_factory=dict, hash=False)
    explode: str | None = None
    time_zone: str | None = None
    time_unit: TimeUnit = "auto"
    time_format: str | None = None
    logical_types: Mapping[str, str] = field(default_factory=dict, hash=False)
    nulls: Sequence[str] = field(default=(), hash=False)
    values: str | None = None
    units: Mapping[str, str] = field(default_factory=dict, hash=False)
    texts: Mapping[str, float] = field(default_factory=dict, hash=False)
    ignore: Sequence[str] = field(default=(), hash=False)
    start: str = "earliest"

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        if not isinstance(self.topic, str) or not _TOPIC.fullmatch(self.topic):
            raise PipelineError(
                f"External: {self.topic!r} is not a topic name", hint="give the name that it has in Kafka"
            )
        for name, choices in (("format", Format), ("time_unit", TimeUnit)):
            if getattr(self, name) not in get_args(choices):
                self._refuse(f"{name} is {getattr(self, name)!r}", f"use one of {', '.join(get_args(choices))}")
        for name in ("explode", "time_zone", "time_format", "values"):
            if not isinstance(getattr(self, name), str | None):
                self._refuse(f"{name} is {getattr(self, name)!r}", "give one text")
        self._check_start()
        self._check_mapping("fields", str, '{"store": "shop.id"}')
        self._check_mapping("aliases", str | list | tuple, '{"cents": "amount_cents"}')
        self._check_mapping("defaults", str | int | float | None, '{"priority": 3}')
        self._check_mapping("constants", str | int | float, '{"site": "barn"}')
        self._check_mapping("where", str | int | list | tuple, '{"type": "created"}')
        self._check_mapping("logical_types", str, '{"after.day": "io.debezium.time.Date"}')
        self._check_mapping("units", str, '{"temp": "°C"}')
        self._check_mapping("texts", int | float, '{"on": 1, "off": 0}')
        for name in ("nulls", "ignore"):
            texts = getattr(self, name)
            if not isinstance(texts, list | tuple) or not all(isinstance(text, str) for text in texts):
                self._refuse(f"{name} is {texts!r}", "give a tuple of texts")
        self._check_paths()
        filters_rows = any(not path.startswith(f"{SOURCE}.") for path in self.where)
        if self.format == "debezium" and (filters_rows or self.explode is not None or self.values is not None):
            self._refuse("where, explode and values would miss updates of change data", "filter or unnest in a view")
        if twice := sorted(self.fields.keys() & self.constants.keys()):
            self._refuse(f"{twice[0]} is in fields and in constants", "remove one")
        for name in (METRIC, VALUE) if self.values is not None else ():
            if name in self.constants or f"${name}" not in self.fields.get(name, f"${name}"):
                self._refuse(f"values= sets {name}", f'remove {name}, or use "{{${name}}}" in it')
        if self.values is None and (self.units or self.texts or self.ignore):
            self._refuse("units, texts and ignore apply to measures", 'name these with values=, or values="" for all')

    @property
    def start_ms(self) -> int | None:
        """The time of ``start`` in epoch ms, if it is one."""
        if self.start in _NAMED_STARTS:
            return None
        time = datetime.fromisoformat(self.start)
        instant = time if time.tzinfo else time.replace(tzinfo=UTC)
        # To Kafka, negative times have other meanings.
        return max(round(1000 * instant.timestamp()), 0)

    def _check_start(self) -> None:
        if self.start in _NAMED_STARTS:
            return
        try:
            datetime.fromisoformat(self.start)
        except TypeError, ValueError:
            self._refuse(
                f"start is {self.start!r}", 'use one of earliest, latest, or a time such as "2026-03-01T12:00:00Z"'
            )

    def _check_mapping(self, name: str, kind: Any, example: str) -> None:
        mapping = getattr(self, name)
        if not isinstance(mapping, Mapping):
            self._refuse(f"{name} is {mapping!r}", f"give a dict such as {example}")
        for key, value in mapping.items():
            if not isinstance(key, str) or not isinstance(value, kind):
                self._refuse(f"{name} has {key!r}: {value!r}", f"give a dict such as {example}")

    def _check_paths(self) -> None:
        for path, aliases in self.aliases.items():
            if not all(isinstance(alias, str) for alias in aliases):
                self._refuse(f"aliases has {path!r}: {aliases!r}", "give a path, or a tuple of paths")
        for name, text in self.fields.items():
            parts = template_parts(text)
            if not text or any("{" in part or "}" in part for part in parts):
                self._refuse(f"field {name} is {text!r}", 'give a path such as "shop.id", or a text such as "{a}-{b}"')
        for path in (*(path for text in self.fields.values() for path in template_parts(text)[1::2]), *self.where):
            if path.startswith("$."):
                self._refuse(f"{path} is not a path", f"write {path[2:]}")

    def _refuse(self, problem: str, hint: str) -> NoReturn:
        raise PipelineError(f"external topic {self.topic}: {problem}", hint=hint)


def template_parts(text: str) -> list[str]:
    """Split an entry of ``fields``, such as ``"{a}-{b}"``, into literal texts and paths, which alternate.

    The list begins and ends with a text, which may be empty. An entry without braces is one path.
    """
    return _PLACEHOLDER.split(text) if "{" in text else ["", text, ""]
