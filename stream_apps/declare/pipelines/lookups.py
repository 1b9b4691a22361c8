"""Declarations of lookup tables: versions of the fields of each key, which pipelines add to their events."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, get_args

from fluvial.base.formats.parsing.arguments import CheckedArguments, invalid_argument
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.pipelines.functions import check_field_name

LookupType = Literal["string", "long", "double", "boolean"]

VALID_FROM = "valid_from"
DELETED = "deleted"

# Valid in SQL, as the name of an Avro record, and in the name of a topic.
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,47}")


@dataclass(frozen=True, slots=True)
class Lookup(metaclass=CheckedArguments):
    """Master data such as a device registry or a price list, in which each key has versions that are valid from a time on.

    ``Pipeline(join=…)`` adds the fields of the version that is valid at an event's time. Without one, they are null.

    Attributes:
        name: the name of its changing table, which has the key, the fields, ``valid_from`` and ``deleted``.
        key: the field that identifies an entry, a string or an integer. Events have a field of the same name.
        fields: the type of each other field: "string", "long", "double" or "boolean".
        event_field: set by `on`: the field of the events that has the key.
        key_type: the type of the key if no pipeline joins the lookup. Otherwise it follows from the events.
    """

    name: str
    key: str
    fields: Mapping[str, LookupType] = field(hash=False)
    event_field: str = ""
    key_type: Literal["string", "long"] = "string"

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        if not isinstance(self.name, str) or not _NAME.fullmatch(self.name):
            raise PipelineError(
                f"{self.name!r} is no name for a lookup",
                hint="use up to 48 letters, digits and underscores, and no digit first",
            )
        what = f"lookup {self.name}"
        if not isinstance(self.key, str):
            raise PipelineError(f"{what}: key is {self.key!r}", hint='name one field, such as key="meter"')
        if not isinstance(self.fields, Mapping) or not self.fields:
            raise PipelineError(
                f"{what}: fields is {self.fields!r}", hint='give their types, such as fields={"building": "string"}'
            )
        if self.key in self.fields:
            raise PipelineError(f"{what}: its key {self.key} is also among its fields", hint="remove it there")
        for name in (self.key, *self.fields):
            check_field_name(name, what)
            if name in (VALID_FROM, DELETED):
                raise PipelineError(f"{what}: every version has a field {name} already", hint="use another name")
        for name, kind in self.fields.items():
            if kind not in get_args(LookupType):
                raise PipelineError(
                    f"{what}: field {name} has the type {kind!r}", hint='use "string", "long", "double" or "boolean"'
                )
        if not isinstance(self.event_field, str):
            raise PipelineError(f"{what} is joined on {self.event_field!r}", hint="name one field of the events")
        if self.key_type not in ("string", "long"):
            raise invalid_argument(self, "key_type", 'use "string" or "long"')
        object.__setattr__(self, "fields", dict(self.fields))
        object.__setattr__(self, "event_field", self.event_field or self.key)

    def on(self, event_field: str) -> "Lookup":
        """Return the lookup for events in which the key has another name: ``join=METERS.on("sensor_id")``."""
        return replace(self, event_field=event_field)
