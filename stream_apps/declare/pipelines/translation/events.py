"""Writes the SQL that leads from a pipeline's source to the events that it aggregates.

Each "step" is one ``WITH`` query of the pipeline's view. In this order, the steps join a second topic, explode a list, join
lookups, filter, compute fields, drop invalid and repeated events, and assign sessions. A "lookup" is a table with versions of
master data. A `Relation` is the result so far, and its "tiebreakers" order events with equal times.
"""

from collections.abc import Collection
from dataclasses import replace

from fluvial.stream_apps.declare.pipelines.aggregates import Top
from fluvial.stream_apps.declare.pipelines.functions import EventFunction
from fluvial.stream_apps.declare.pipelines.joins import Join
from fluvial.stream_apps.declare.pipelines.lookups import DELETED, VALID_FROM, Lookup
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
from fluvial.stream_apps.declare.pipelines.translation.generated_functions import GeneratedFunction, wrap_event_function
from fluvial.stream_apps.declare.pipelines.translation.grouping import Grouping
from fluvial.stream_apps.declare.pipelines.translation.relations import (
    INSTANT,
    SQL_TYPES,
    Field,
    Kind,
    Relation,
    interval,
    quote,
)
from fluvial.stream_apps.declare.pipelines.windows import Hopping, Latest, Session
from fluvial.stream_apps.declare.sql.definitions import SqlTable

KEY_KINDS: tuple[Kind, ...] = ("text", "integer")
NUMERIC_KINDS: tuple[Kind, ...] = ("number", "integer", "boolean", "time")
SCALAR_KINDS: tuple[Kind, ...] = ("text", *NUMERIC_KINDS)
_ACCEPTED_KINDS: dict[type, tuple[Kind, ...]] = {float: NUMERIC_KINDS, int: NUMERIC_KINDS[1:], str: ("text",)}


def read_table(table: SqlTable) -> Relation:
    """Return a table of events, which must have a time column, as the relation with which the steps begin."""
    assert table.time is not None
    fields = {column.name: Field.from_column(column) for column in table.columns}
    fields[table.time] = replace(fields[table.time], is_nullable=False, per_second=1_000)
    tiebreakers = (name for name in table.identity_columns if name != table.time)
    return Relation(quote(table.name), fields, table.time, tuple(map(quote, tiebreakers)))


class EventSelection:
    """Adds the steps of one pipeline to its source.

    Attributes:
        events: the result of the steps so far.
        record_key: the column that is the Kafka record key of the source, if any.
        lookups: the lookups that the pipeline joins, with the types of their keys.
        functions: the wrappers through which the SQL calls the pipeline's Python functions.
        inputs: the fields that each of these Python functions reads.
        conditions: the column with the result of each filter of an aggregate.
    """

    def __init__(self, pipeline: Pipeline, source: Relation) -> None:
        self._pipeline = pipeline
        self.events = replace(source, time=pipeline.event_time or source.time)
        self.record_key: str | None = None
        self._has_source_identity = False
        self.lookups: list[Lookup] = []
        self.functions: list[GeneratedFunction] = []
        self.inputs: dict[EventFunction, set[str]] = {}
        self.conditions: dict[EventFunction, str] = {}
        self._find(self.events.time, ("time", "integer"), "the event time")

    def join_sides(self, join: Join, right: Relation) -> None:
        """Join the ``right`` topic: add the fields of the first match, and the number of matches, to each event."""
        left = self.events
        conditions = []
        for left_name, right_name in join.on:
            column = self._find(left_name, KEY_KINDS, "a field in on").column
            if right_name not in right.fields or right.fields[right_name].kind != left.fields[left_name].kind:
                self._pipeline.refuse(f"{join.right.name} has no field {right_name} of the type of {left_name}")
            conditions.append(f"match.{right.fields[right_name].column} = event.{column}")
        time = f"event.{left.fields[left.time].column}"
        bounds = f"{time} - {interval(join.before)} AND {time} + {interval(join.within)}"
        conditions.append(f"match.{right.fields[right.time].column} BETWEEN {bounds}")
        members = ", ".join(f"{one.column} := match.{one.column}" for one in right.fields.values())
        order = ", ".join(
            f"match.{column}" for column in right.list_order(*(one.column for one in right.fields.values()))
        )
        added = {f"right_{name}": replace(one, is_nullable=True) for name, one in right.fields.items()}
        columns = [f"matching.first.{one.column} AS {quote(name)}" for name, one in added.items()]
        added |= {"matched": Field("", "BOOLEAN", is_nullable=False), "matches": Field("", "BIGINT", is_nullable=False)}
        self._add_fields(
            "joined",
            f"SELECT event.*, matching.count > 0 AS matched, matching.count AS matches, {', '.join(columns)}\n"
            f"FROM {left.name} AS event, LATERAL (\n"
            f"    SELECT count(*) AS count, first(struct_pack({members}) ORDER BY {order}) AS first\n"
            f"    FROM {right.name} AS match WHERE {' AND '.join(conditions)}\n) AS matching",
            added,
        )
        self.events = replace(self.events, delay_ms=join.within)

    def select(self) -> Grouping:
        """Add all further steps, and return how their result is grouped."""
        pipeline = self._pipeline
        self._rename_window_columns()
        if pipeline.explode is not None:
            self._explode(pipeline.explode)
        for lookup in pipeline.join:
            self._join_lookup(lookup)
        if pipeline.where is not None:
            self._add_step(
                "filtered", f"FROM {self.events.name} WHERE {self._call('where', pipeline.where, 'boolean')}"
            )
        for computed in pipeline.computed:
            call = self._call(computed.name, computed.function, computed.type)
            select = f"SELECT *, {call} AS {quote(computed.name)} FROM {self.events.name}"
            self._add_fields(f"with_{computed.name}", select, {computed.name: Field("", SQL_TYPES[computed.type])})
        self._add_conditions()
        self._drop_invalid()
        return self._assign_windows()

    def _rename_window_columns(self) -> None:
        names = [name for name in self.events.fields if name.lower() in ("window_start", "window_end")]
        renamed = {name: replace(self.events.fields[name], column=name.replace("_", "__")) for name in names}
        if renamed:
            clauses = ", ".join(f"{name} AS {field.column}" for name, field in renamed.items())
            select = f"SELECT * EXCLUDE ({', '.join(names)}), {clauses} FROM {self.events.name}"
            self._add_step("input", select, renamed)

    def _explode(self, name: str) -> None:
        field = self._find(name, ("list",), "the field in explode")
        select = f"SELECT * REPLACE (unnest({field.column}) AS {field.column}) FROM {self.events.name}"
        self._add_step("items", select, {name: replace(field, type=field.type.rpartition("[")[0], is_nullable=False)})
        self.events = replace(self.events, tiebreakers=(*self.events.tiebreakers, field.column))

    def _join_lookup(self, lookup: Lookup) -> None:
        key = self._find(lookup.event_field, KEY_KINDS, f'the key of lookup {lookup.name} (name it with .on("…"))')
        self.lookups.append(replace(lookup, key_type="long" if key.kind == "integer" else "string"))
        columns = ", ".join(
            f"if(version.{DELETED}, NULL, version.{quote(name)}) AS {quote(name)}" for name in lookup.fields
        )
        event_key, time = (
            replace(one, column=f"event.{one.column}") for one in (key, self.events.fields[self.events.time])
        )
        self._add_fields(
            f"with_{lookup.name}",
            f"SELECT event.*, {columns}\nFROM {self.events.name} AS event ASOF LEFT JOIN {quote(lookup.name)} AS version\n"
            f"ON {event_key.plain_value} = version.{quote(lookup.key)} AND {time.instant} >= version.{VALID_FROM}",
            {name: Field("", SQL_TYPES[kind]) for name, kind in lookup.fields.items()},
        )

    def _add_conditions(self) -> None:
        calls = []
        for name, aggregate in self._pipeline.named_aggregates.items():
            for part, suffix in zip(aggregate.list_parts(), ("where", "by_where"), strict=False):
                if part.where is not None and part.where not in self.conditions:
                    self.conditions[part.where] = column = quote(f"{name}__{suffix}")
                    calls.append(f"{self._call(f'{name}_{suffix}', part.where, 'boolean')} AS {column}")
        if calls:
            self._add_step("conditions", f"SELECT *, {', '.join(calls)} FROM {self.events.name}")

    def _list_aggregated_fields(self) -> list[Field]:
        fields = []
        for name, aggregate in self._pipeline.named_aggregates.items():
            for part in aggregate.list_parts():
                for field, kind in part.list_input_fields():
                    fields.append(
                        self._find(field, _ACCEPTED_KINDS.get(kind, SCALAR_KINDS), f"a field of aggregate {name}")
                    )
            if isinstance(aggregate, Top) and aggregate.by.result_type not in (float, int, bool):
                self._find(aggregate.by.field, NUMERIC_KINDS, f"what ranks the items of {name}")
        return fields

    def _drop_invalid(self) -> None:
        """Drop the events with a null key, time or ``value``, and those with an aggregated number that is not finite.

        An event without a key belongs to no row, and one NaN or infinity would spoil the sums of its whole window.
        """
        pipeline = self._pipeline
        required = [self._find(name, KEY_KINDS, "a key field") for name in pipeline.key]
        required += [self.events.fields[self.events.time]]
        required += [self._find(pipeline.value, NUMERIC_KINDS, "value")] if pipeline.value else []
        conditions = [f"{field.column} IS NOT NULL" for field in required if field.is_nullable]
        conditions += [
            f"isfinite({field.column}){' IS NOT false' if field.is_nullable else ''}"
            for field in (*required, *self._list_aggregated_fields())
            if field.type in ("FLOAT", "DOUBLE")
        ]
        if conditions:
            names = [name for name, field in self.events.fields.items() if field in required]
            certain = {name: replace(self.events.fields[name], is_nullable=False) for name in names}
            self._add_step("valid", f"FROM {self.events.name} WHERE {' AND '.join(dict.fromkeys(conditions))}", certain)

    def _assign_windows(self) -> Grouping:
        window = self._pipeline.window
        time = self.events.fields[self.events.time]
        if time.type != INSTANT and isinstance(window, Hopping | Session):
            self._add_step("timed", f"SELECT *, {time.instant} AS event__time FROM {self.events.name}")
            time = Field("event__time", INSTANT)
        grouping = Grouping(tuple(self.events.fields[name].column for name in self._pipeline.key), window, time.instant)
        if isinstance(window, Latest):
            columns = (*(field.column for field in self._list_aggregated_fields()), *self.conditions.values())
            order = ", ".join(
                f"{column} DESC" for column in self.events.list_order(*columns) if column not in grouping.key
            )
            select = f"FROM {self.events.name} QUALIFY row_number() OVER ({grouping.partition()}ORDER BY {order}) = 1"
            self._add_step("latest", select)
        elif self._pipeline.identity and not self._has_source_identity:
            self._drop_repeated(grouping)
        if isinstance(window, Session):
            key = f"({', '.join(grouping.key) or 'true'})"
            self._add_step(
                "sessions", f"FROM session({self.events.name}, {key}, {grouping.time}, {interval(window.gap_ms)})"
            )
        return grouping

    def use_identity(self, table: SqlTable) -> None:
        """Note how the table of its source recognises repeated events. The pipeline cannot change that."""
        pipeline = self._pipeline
        self.record_key = table.key
        self._has_source_identity = bool(table.identity)
        if not table.identity:
            return
        last = [part for part in table.identity if part != table.time][-1:] or [()]
        choices = (last[0],) if isinstance(last[0], str) else last[0]
        # With event=, a pipeline does not inherit the identity.
        stated = () if pipeline.identity is None and pipeline.event else pipeline.identity
        has_time = table.time in table.identity
        if stated not in (None, choices) or pipeline.identity_has_time not in (None, has_time):
            pipeline.refuse(
                f"its identity differs from that of {table.topic}, whose table stores each event only once",
                "remove identity, identity_has_time and event; to count by other fields, use Distinct, or DISTINCT ON in a view",
            )

    def _drop_repeated(self, grouping: Grouping) -> None:
        pipeline = self._pipeline
        choices = [self._find(name, SCALAR_KINDS, "a field of the identity").column for name in pipeline.identity or ()]
        # Only the first field that is not null counts.
        same = [f"if({_are_null(choices[:n])}, {column}, NULL)" if n else column for n, column in enumerate(choices)]
        if pipeline.identity_has_time is not False:
            same += [grouping.time, *([quote(self.record_key)] if self.record_key else ())]
        elif not isinstance(pipeline.window, Hopping | Session):
            same.append(grouping.start)
        columns = (*(field.column for field in self._list_aggregated_fields()), *self.conditions.values())
        window = f"{grouping.partition(*same)}ORDER BY {', '.join(self.events.list_order(*columns))}"
        self._add_step(
            "unique", f"FROM {self.events.name} QUALIFY {_are_null(choices)} OR row_number() OVER ({window}) = 1"
        )
        self.events = replace(self.events, tiebreakers=(*choices, *self.events.tiebreakers))

    def _call(self, name: str, function: EventFunction, kind: str) -> str:
        """Wrap a Python function of events, and return the SQL that calls it. ``kind`` is the Avro type of its result."""
        fields = {name: field for name, field in self.events.fields.items() if field.kind in SCALAR_KINDS}
        generated, self.inputs[function] = wrap_event_function(f"{self._pipeline.name}__{name}", function, kind, fields)
        self.functions.append(generated)
        return f"{generated.name}({', '.join(field.plain_value for field in fields.values())})"

    def _add_fields(self, step: str, select: str, fields: dict[str, Field]) -> None:
        for name in {name.lower() for name in fields} & {name.lower() for name in self.events.fields}:
            self._pipeline.refuse(f"its events would have two fields {name}", "rename one")
        self._add_step(step, select, {name: replace(field, column=quote(name)) for name, field in fields.items()})

    def _add_step(self, step: str, select: str, fields: dict[str, Field] | None = None) -> None:
        self.events = self.events.add_step(f"{self._pipeline.name}__{step}", select, fields)

    def _find(self, name: str, kinds: tuple[Kind, ...], role: str) -> Field:
        """Return a field of the events, or refuse the pipeline unless it has one of ``kinds``. ``role`` is for the message."""
        field = self.events.fields.get(name)
        if field is None:
            self._pipeline.refuse(
                f"{role} is {name!r}, which its events lack", f"use one of {', '.join(self.events.fields)}"
            )
        if field.kind not in kinds:
            remedy = f'add explode="{name}" to read its items' if field.kind == "list" else "compute one with Computed"
            self._pipeline.refuse(
                f"{role} is {name}, of the type {field.type}",
                f"choose a field of the kind {' or '.join(kinds)}, or {remedy}",
            )
        return field


def _are_null(columns: Collection[str]) -> str:
    return "(" + " AND ".join(f"{column} IS NULL" for column in columns) + ")"
