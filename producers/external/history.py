"""Records with which declarations the events of a copy were converted.

`fluvial apply` reads the history to find out whether an edit needs a new copy, and a copier reads it to find out whether its own
declaration has been replaced. The history is stored with the copier's position, in the same transaction as the events, so it
never lags behind them.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, Self

from fluvial.base.formats.avro.change_fields import CHANGE_TYPES
from fluvial.base.formats.avro.sql_types import SQL_DEFAULT, SQL_TABLE, SQL_TYPE
from fluvial.stream_apps.declare.external import External
from fluvial.stream_apps.declare.topics import Topic

# How many replaced declarations a history remembers.
RETIRED_DIGESTS = 20


@dataclass(frozen=True, slots=True)
class CopyDeclaration:
    """The options, key, time and schema that decide which events the records of a source become, as plain data.

    ``options`` are the arguments of `External` that differ from their defaults, so a new option changes no declaration.
    """

    options: Mapping[str, Any]
    key: str | None
    event_time: str
    schema: Mapping[str, Any]

    @classmethod
    def of(cls, topic: Topic, schema: Mapping[str, Any]) -> Self:
        """Return the declaration of a topic that has a source."""
        assert topic.source is not None
        defaults = _options_of(External(topic.source.topic))
        options = {
            name: value
            for name, value in _options_of(topic.source).items()
            if name == "topic" or value != defaults[name]
        }
        return cls(options, topic.key, topic.event_time, _as_plain_data(_without_docs(schema)))

    def as_topic(self, name: str) -> Topic:
        """Return a topic with this declaration."""
        return Topic(name, self.schema["name"], self.key, self.event_time, source=External(**self.options))

    def describe(self) -> dict[str, str]:
        """Return a text for each part of the declaration that affects the events, by the name of that part."""
        parts = {f"option {name}": _as_text(value) for name, value in self.options.items()}
        parts |= {"record key": str(self.key), "event time": self.event_time}
        parts["event"] = ".".join(filter(None, (self.schema.get("namespace"), self.schema["name"])))
        for declared in self.schema["fields"]:
            if declared["name"] in CHANGE_TYPES:  # a copy that began without them continues with them
                continue
            default = "" if declared.get("default") is None else f" with default {_as_text(declared['default'])}"
            parts[f"field {declared['name']}"] = _as_text(declared["type"]) + default
        return parts

    @property
    def digest(self) -> str:
        """A hash that is equal for declarations that give the same events."""
        return hashlib.sha256(_as_text(self.describe()).encode(errors="surrogatepass")).hexdigest()[:16]

    def differs_only_in_defaults(self, later: Self) -> bool:
        """Return whether both are of a SQL table, and the later one would give the same events but for their defaults."""
        if SQL_TABLE not in self.schema or self.schema[SQL_TABLE] != later.schema.get(SQL_TABLE):
            return False
        # The first default of a NOT NULL column makes events of records that were dead letters.
        admits_records = bool(_list_needed_fields(self.schema) - _list_needed_fields(later.schema))
        return not admits_records and _without_defaults(self).digest == _without_defaults(later).digest


@dataclass(frozen=True, slots=True)
class CopyHistory:
    """How a copy came about.

    Attributes:
        declarations: the declarations with which its events were copied.
        accepted: the digests of the declarations whose events `fluvial apply` was told to keep.
        is_assumed: whether the first copier recorded no history, so that the oldest events may be of another declaration.
        first_offsets: where the copy began in the source, by partition. It began at 0 in any further partitions.
        has_other_source: whether some events are from a topic that the source has replaced.
        retired: the digests of the declarations that `fluvial apply` has replaced. Their copiers stand by.
        revision: how often `fluvial apply` has replaced declarations.
        is_being_replaced: whether `fluvial apply` has begun a new copy. All copiers stand by.
    """

    declarations: tuple[CopyDeclaration, ...] = ()
    accepted: tuple[str, ...] = ()
    is_assumed: bool = False
    first_offsets: tuple[int, ...] = ()
    has_other_source: bool = False
    retired: tuple[str, ...] = ()
    revision: int = 0
    is_being_replaced: bool = False

    @classmethod
    def parse(cls, stored: Mapping[str, Any]) -> Self:
        """Return a history from its JSON."""
        values: dict[str, Any] = {name: tuple(v) if isinstance(v, list) else v for name, v in stored.items()}
        values["declarations"] = tuple(CopyDeclaration(**declared) for declared in stored["declarations"])
        values.pop("former_earliest_ms", None)  # older records have it
        return cls(**values)

    def first_offset(self, partition: int) -> int:
        """Return where the copy began in a partition of the source."""
        return self.first_offsets[partition] if partition < len(self.first_offsets) else 0

    def differing_from(self, declared: CopyDeclaration) -> list[CopyDeclaration]:
        """Return the other declarations by which the copy has events, except the accepted ones."""
        return [other for other in self.declarations if other.digest not in (declared.digest, *self.accepted)]

    def including(self, declared: CopyDeclaration) -> Self:
        """Return the history of a copy that is continued by a declaration."""
        if any(
            other.digest == declared.digest and _count_fields(other) == _count_fields(declared)
            for other in self.declarations
        ):
            return self
        return replace(self, declarations=(*self.declarations, declared))

    def restarted(self, declared: CopyDeclaration, offsets: Mapping[int, int]) -> Self:
        """Return the history of an empty copy that begins at these offsets of the source."""
        first_offsets = tuple(offsets[partition] for partition in sorted(offsets))
        return type(self)((declared,), first_offsets=first_offsets, retired=self.retired, revision=self.revision)

    def retiring_all_but(self, declared: CopyDeclaration) -> Self:
        """Return the next revision, in which copiers of the other declarations stand by."""
        digests = dict.fromkeys([*self.retired, *(other.digest for other in self.declarations)])
        retired = tuple(digest for digest in digests if digest != declared.digest)
        return replace(self, retired=retired[-RETIRED_DIGESTS:], revision=self.revision + 1)

    def standby_reason(self, declared: CopyDeclaration) -> str | None:
        """Return why a copier with a declaration must not write to the copy now, or None."""
        if self.is_being_replaced:
            return "`fluvial apply` has begun a new copy"
        return "another declaration is deployed" if declared.digest in self.retired else None


def _list_needed_fields(schema: Mapping[str, Any]) -> set[str]:
    """Return the columns without which a record is a dead letter."""
    return set(schema[SQL_TABLE]["not_null"]) - {field["name"] for field in schema["fields"] if SQL_DEFAULT in field}


def _without_defaults(declared: CopyDeclaration) -> CopyDeclaration:
    # Avro's type depends on the default, which decides the order of a union.
    columns = [{"name": one["name"], "type": one.get(SQL_TYPE, one["type"])} for one in declared.schema["fields"]]
    return replace(declared, schema={**declared.schema, "fields": columns})


def _count_fields(declared: CopyDeclaration) -> int:
    return len(declared.schema["fields"])


def _options_of(source: External) -> dict[str, Any]:
    return {option.name: _as_plain_data(getattr(source, option.name)) for option in fields(source)}


def _as_plain_data(value: Any) -> Any:
    return json.loads(
        json.dumps(value, default=lambda other: dict(other) if isinstance(other, Mapping) else str(other))
    )


def _as_text(value: Any) -> str:
    return json.dumps(value, sort_keys=True, ensure_ascii=False)


def _without_docs(node: Any) -> Any:
    if isinstance(node, Mapping):
        return {name: _without_docs(inner) for name, inner in node.items() if name != "doc"}
    return [_without_docs(inner) for inner in node] if isinstance(node, list) else node
