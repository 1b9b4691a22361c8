"""Pipelines, copies and joins as the planner has completed them. Services run these, and never a declaration.

A planned type extends its declaration, so the checks of a declaration also hold for everything that the planner derives.
"""

import dataclasses
from dataclasses import dataclass, field, replace
from typing import Any, Self

from fluvial.base.formats.durations import DAY_MS, format_duration
from fluvial.base.formats.parsing.arguments import invalid_argument
from fluvial.pipelines.aggregates.named import NamedAggregates
from fluvial.pipelines.declare.functions import EventFunction
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.stream_apps.declare.defaults import NO_EFFECT_ON_STATE
from fluvial.stream_apps.declare.topics import REPARTITION_SUFFIX, RIGHT_PREFIX, Topic
from fluvial.stream_apps.plan.outlines import PipelineOutline


@dataclass(frozen=True, slots=True)
class JoinSide:
    """One side of a planned join.

    Attributes:
        topic: the full name of its topic.
        event_time: the field with the time of its events.
        on: the fields that are compared.
        fields: the other fields that are copied. A field that the schema gains is one that the pipeline does not read.
    """

    topic: str
    event_time: str
    on: tuple[str, ...]
    fields: tuple[str, ...] = field(metadata=NO_EFFECT_ON_STATE)


@dataclass(frozen=True, slots=True)
class PlannedJoin:
    """A join as workers run it. Both sides are copied to one topic, whose record key is the ``on`` fields.

    There, the ``on`` fields and the time of both sides have their names in ``left``. The other fields of ``right`` have a prefix.

    Attributes:
        left: see `JoinSide`.
        right: see `JoinSide`.
        within_ms: how far the interval reaches into the future.
        lateness_ms: how long a left event waits after its interval.
        identity_scope: the fields that are equal in repeated right events, besides one of ``identity``.
        identity: the fields of which the first that is not null completes their identity.
        identity_has_time: whether the time belongs to it.
        before_ms: how far the interval reaches into the past.
    """

    left: JoinSide
    right: JoinSide
    within_ms: int
    lateness_ms: int
    identity_scope: tuple[str, ...]
    identity: tuple[str, ...]
    identity_has_time: bool
    before_ms: int = 0

    @property
    def interval_ms(self) -> int:
        """The length of the interval."""
        return self.before_ms + self.within_ms

    @property
    def topics(self) -> tuple[str, str]:
        """The left and the right topic."""
        return self.left.topic, self.right.topic

    @property
    def delay_ms(self) -> int:
        """By how much the time of both topics must have passed that of a left event before it is joined."""
        return self.within_ms + self.lateness_ms

    @property
    def left_names(self) -> tuple[str, ...]:
        """The fields of a joined event that are those of the left event."""
        return tuple(dict.fromkeys((*self.left.on, self.left.event_time, *self.left.fields)))

    @property
    def right_names(self) -> dict[str, str]:
        """For each field of the right event that a joined event has, its name in the copies."""
        names = {name: RIGHT_PREFIX + name for name in self.right.fields}
        return names | {
            self.right.event_time: self.left.event_time,
            **dict(zip(self.right.on, self.left.on, strict=True)),
        }

    def describe(self) -> str:
        """Return the join in words."""
        pairs = zip(self.left.on, self.right.on, strict=True)
        on = ", ".join(left if left == right else f"{left} = {right}" for left, right in pairs)
        return (
            f"{self.left.topic} with {self.right.topic} on {on} {self.describe_interval()}, "
            f"lateness {format_duration(self.lateness_ms)}"
        )

    def describe_interval(self) -> str:
        """Return the interval in words."""
        before = f" or {format_duration(self.before_ms)} before" if self.before_ms else ""
        return f"within {format_duration(self.within_ms)}{before}"


@dataclass(frozen=True, slots=True)
class PlannedRekey(Rekey):
    """Writes a rekeyed topic: a declared `Rekey` with the full names of its topics, or a repartition of the planner.

    Attributes:
        selection: of a repartition, the pipeline whose list, filter and computed fields apply before copying.
        row_key: the key of the pipeline whose rows it copies; ``()`` for joined events, and None for other events.
        join: ``source`` has both sides of this join, and the joined events are copied.
        preview_ms: within this time, its reader has the events of open windows too; 0: it has not.
    """

    selection: "PlannedPipeline | None" = field(default=None, repr=False)
    join: PlannedJoin | None = field(default=None, repr=False)

    @classmethod
    def from_declaration(cls, declared: Rekey) -> Self:
        """Return the planner's starting point, in which nothing is derived yet."""
        if not isinstance(declared.join, PlannedJoin | None):
            raise invalid_argument(declared, "join", "to copy joined events, make the Join the source of a pipeline")
        selection = declared.selection and PlannedPipeline.from_declaration(declared.selection)
        arguments: dict[str, Any] = _read_arguments(declared) | {"selection": selection}
        return cls(**arguments)

    @property
    def event_time(self) -> str:
        """The field with the time of its copies."""
        return self.origin.event_time if isinstance(self.origin, Topic) else "window_start"

    @property
    def announces_generation(self) -> bool:
        """Whether its ticks have the generation of their writer, as the copies of a repartition do."""
        return self.selection is not None

    @property
    def join_input(self) -> Self:
        """What writes its source, if it has a ``join``. Its ``fields`` are those of neither side."""
        assert self.join is not None
        return replace(self, topic=self.source, fields=(), key=self.join.left.on, row_key=None)


@dataclass(frozen=True, slots=True)
class PlannedPipeline(Pipeline):
    """A pipeline that reads a topic in which each of its keys has one partition, and has what it inherits from its source.

    Attributes:
        source: the full name of that topic.
        upstream: what writes it, if it is rekeyed.
        topic_prefix: the setting ``kafka.topic_prefix``.
        identity_scope: fields besides ``key`` and ``identity`` that are equal in repeated events.
        integer_keys: the key fields that are integers.
    """

    upstream: tuple[PlannedRekey, ...] = field(default=(), metadata=NO_EFFECT_ON_STATE)
    integer_keys: tuple[str, ...] = field(default=(), repr=False)

    @classmethod
    def from_declaration(cls, declared: Pipeline) -> Self:
        """Return the planner's starting point, in which nothing is derived yet."""
        arguments = _read_arguments(declared)
        arguments["upstream"] = tuple(PlannedRekey.from_declaration(rekey) for rekey in declared.upstream)
        return cls(**arguments)

    @property
    def repartition_topic(self) -> str:
        """The topic to which the planner copies its events, if they need another key."""
        return self.result_topic + REPARTITION_SUFFIX

    @property
    def rekey(self) -> PlannedRekey | None:
        """What writes its source, if that is a rekeyed topic."""
        return next((rekey for rekey in self.upstream if rekey.topic == self.source), None)

    @property
    def is_repartitioned(self) -> bool:
        """Whether it reads a topic that the planner has created for it."""
        return self.rekey is not None and self.rekey.selection is not None

    @property
    def stream_join(self) -> PlannedJoin | None:
        """The join whose events it reads."""
        return self.rekey.join if self.rekey is not None else None

    @property
    def joined_topics(self) -> tuple[str, ...]:
        """The left and the right topic of its `stream_join`, if it has one."""
        return self.stream_join.topics if self.stream_join else ()

    @property
    def label_fields(self) -> frozenset[str]:
        """The fields by which it groups, counts or joins events."""
        names = {*self.key, self.distinct, self.top}
        names.update(lookup.event_field or lookup.key for lookup in self.join)
        if self.stream_join is not None:
            names.update(self.stream_join.left.on, self.stream_join.right.on)
        return frozenset(filter(None, names))

    @property
    def copy_topics(self) -> tuple[str, ...]:
        """The topics that the planner has created for it, in the order in which events pass them."""
        if self.rekey is None or not self.is_repartitioned:
            return ()
        return (self.rekey.source, self.source) if self.rekey.join else (self.source,)

    @property
    def disorder_ms(self) -> int:
        """How much older than the newest event of its open window a reading may be without being late; 0: no limit.

        Ordered aggregates keep the readings of that time, so long windows need a limit (R64).
        """
        window = self.window
        is_long = window.is_tiled and window.step_ms > 2 * DAY_MS
        return DAY_MS + self.lateness_ms if is_long and self.named_aggregates.ordered() else 0

    @property
    def reads_rows(self) -> bool:
        """Whether its events have versions (R95): they are the rows of another pipeline, or joined events."""
        return self.rekey is not None and self.rekey.row_key is not None

    @property
    def is_repaired(self) -> bool:
        """Whether its rows are recomputed after late events. With `Latest`, no event is late."""
        return self.late == "repair" and self.window.is_repairable

    @property
    def filters(self) -> dict[str, EventFunction]:
        """The filters of aggregates that it applies, by the field for their results. Copies have these fields already."""
        is_applied = isinstance(self.aggregates, NamedAggregates) and (bool(self.join) or not self.is_repartitioned)
        return self.named_aggregates.filters() if is_applied else {}

    @property
    def finite_fields(self) -> tuple[str, ...]:
        """The fields in which NaN and infinity make an event invalid (R2)."""
        if isinstance(self.aggregates, NamedAggregates):
            values = self.aggregates.fields()
        else:
            values = [] if self.value is None else [self.value]
        return tuple(dict.fromkeys((*values, *self.identity, *self.identity_scope)))

    @property
    def short_form_columns(self) -> tuple[str, ...]:
        """The columns to whose names readers may apply R45; none if these mean something else than in the short form."""
        return tuple(self.aggregates) if self.named_aggregates.agrees_with_short_form() else ()

    @property
    def fields(self) -> tuple[str, ...]:
        """The fields that its windows read."""
        names = (*self.key, self.event_time, self.value, self.distinct, self.top, *self.identity_scope, *self.identity)
        return tuple(dict.fromkeys(name for name in (*names, *self.named_aggregates.fields()) if name is not None))


def _read_arguments(declared: Pipeline | Rekey) -> dict[str, Any]:
    return {argument.name: getattr(declared, argument.name) for argument in dataclasses.fields(declared)}


def as_planned(outline: PipelineOutline) -> PlannedPipeline:
    """Return the pipeline that shared code has passed on."""
    assert isinstance(outline, PlannedPipeline)
    return outline
