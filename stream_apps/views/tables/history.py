"""Which records and columns a partition of a table has stored. Importing this loads neither DuckDB nor Arrow.

A column that was not declared for a while reads as null in the rows of that time. That is only the truth if their records did
not have it, so each period lists the schemas with which its records were written. `completeness` draws the conclusions.

A "period" is the records of which the same columns are stored. Each `StoredTable` has a history, which its checkpoints include.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Self

from fluvial.base.transport.deployment import DeploymentRecord

# They are only stored unless they are 0.
_EXPIRY_FIELDS = ("horizon_ms", "retention_ms", "imported_ms")
_LOG_FIELDS = ("event_base", "origin_id", "repeated_before", "router_generation", "has_replacements")
# The first offset of a `DeletionSpan` whose mark cannot be repeated, even with the whole log.
BEFORE_LOG = -1
# If there are more spans than this, the oldest are united.
MAX_DELETION_SPANS = 16


@dataclass(frozen=True, slots=True)
class Period:
    """Records of which the same columns are stored.

    Attributes:
        columns: sorted.
        schema_ids: the registry's ids of the schemas that the records may have, sorted. None if they are unknown.
        newest_ms: the greatest event time, or Kafka's timestamp in a table without event times. None if the rows come from a
            view's private copy that lacks the time.
        first_ms: Kafka's timestamp of the first record. None if the rows come from a view's private copy.
    """

    columns: tuple[str, ...]
    schema_ids: tuple[int, ...] | None = None
    newest_ms: int | None = None
    first_ms: int | None = None


@dataclass(frozen=True, slots=True)
class DeletionSpan:
    """The offsets from a deleted event through its deletion mark.

    A reader that begins between them has not seen the event, so it would take a repetition of it for a new event.
    """

    first_offset: int
    mark_offset: int


@dataclass(frozen=True, slots=True)
class TableHistory:
    """What a partition of a table knows about its past. It is part of the table's state, and of its entry in a manifest.

    A routed table reads packs of records from a task topic. Its origin is the table's own topic, from which a router copies.

    Attributes:
        types: the SQL type of each column that was ever stored, also if it is no longer declared.
        missing_records: an upper bound for the number of records that were deleted from the log before they were stored.
        horizon_ms: the table neither has nor accepts events before this time. It is 0 if none have expired.
        retention_ms: the retention with which the table was first declared.
        imported_ms: before the first horizon, Kafka's timestamp of the last event that was older than the retention.
        deletions: ascending, disjoint spans that cover all deletions. They are only stored if there are any.
        event_base: is added to the slot of an event to give its number. It exceeds the numbers from earlier logs.
        origin_offsets: for each partition of the origin, the offset before which a routed table has all its records. If this is
            empty, the table begins wherever the next pack does.
        origin_id: Kafka's id of the origin topic, once it is known.
        repeated_before: no pack from this offset on has repeated a record. So a reader can begin at this offset, as at offset 0,
            without knowing ``origin_offsets``.
        router_generation: the table ignores the packs of routers with another generation.
        router_start: the origin offsets at which the routers of this generation have begun, if a rebuild has chosen them.
        has_replacements: whether any event has replaced another. Then ``deletions`` covers the replacements too.
    """

    types: Mapping[str, str] = field(default_factory=dict)
    periods: tuple[Period, ...] = ()
    missing_records: int = 0
    horizon_ms: int = 0
    retention_ms: int = 0
    imported_ms: int = 0
    deletions: tuple[DeletionSpan, ...] = ()
    event_base: int = 0
    origin_offsets: tuple[int, ...] = ()
    origin_id: str = ""
    repeated_before: int = 0
    router_generation: int = 0
    router_start: tuple[int, ...] = ()
    has_replacements: bool = False

    def on_new_log(self, event_base: int, origin_offsets: Iterable[int] = ()) -> Self:
        """Return the history of a table that continues at offset 0 of another log, which lacks its deletion marks."""
        return replace(
            self,
            deletions=(DeletionSpan(BEFORE_LOG, BEFORE_LOG),) if self.deletions else (),
            event_base=int(event_base),
            origin_offsets=tuple(map(int, origin_offsets)),
            origin_id="",
            repeated_before=0,
            router_generation=0,
            router_start=(),
        )

    def with_records(self, period: Period) -> Self:
        """Return the history after further records of the log."""
        last = self.periods[-1] if self.periods else None
        if last is None or last.columns != period.columns or last.first_ms is None:
            return replace(self, periods=(*self.periods, period))
        schema_ids = tuple(sorted({*(last.schema_ids or ()), *(period.schema_ids or ())}))
        newest_ms = max(last.newest_ms or 0, period.newest_ms or 0)
        return replace(self, periods=(*self.periods[:-1], replace(last, schema_ids=schema_ids, newest_ms=newest_ms)))

    def with_missing(self, records: int) -> Self:
        """Return the history after a gap in the log, in which up to ``records`` records were lost."""
        return replace(self, missing_records=self.missing_records + records)

    def with_deletion(self, first_offset: int, mark_offset: int) -> Self:
        """Return the history after a deletion mark. A rebuild may read one again."""
        spans: list[DeletionSpan] = []
        for span in sorted(
            [*self.deletions, DeletionSpan(first_offset, mark_offset)], key=lambda one: one.first_offset
        ):
            if spans and span.first_offset <= spans[-1].mark_offset:
                spans[-1] = replace(spans[-1], mark_offset=max(spans[-1].mark_offset, span.mark_offset))
            else:
                spans.append(span)
        if len(spans) > MAX_DELETION_SPANS:
            spans[:2] = [DeletionSpan(spans[0].first_offset, spans[1].mark_offset)]
        return replace(self, deletions=tuple(spans))

    def with_replacement(self, replaced_offset: int, offset: int) -> Self:
        """Return the history after an event has replaced another, which counts as a deletion of the replaced event.

        The span begins with the log. Single spans would be united in a way that depends on where the batches end.
        """
        return replace(self, has_replacements=True).with_deletion(BEFORE_LOG if replaced_offset < 0 else 0, offset)

    @property
    def has_unrepeatable_deletion(self) -> bool:
        """Whether a replay of the log might not repeat a deletion, so that only the stored rows show which events remain."""
        return any(span.first_offset < 0 for span in self.deletions)

    def to_json(self) -> dict[str, Any]:
        """Return the stored form."""
        optional = (*_EXPIRY_FIELDS, *_LOG_FIELDS, "deletions", "origin_offsets", "router_start")
        return {name: value for name, value in asdict(self).items() if value or name not in optional}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """Restore a history from the result of `to_json`."""
        expiry = (stored.get(name, 0) for name in _EXPIRY_FIELDS)
        history = cls(stored["types"], tuple(map(_read_period, stored["periods"])), stored["missing_records"], *expiry)
        return replace(
            history,
            deletions=tuple(DeletionSpan(**span) for span in stored.get("deletions", ())),
            origin_offsets=tuple(stored.get("origin_offsets", ())),
            router_start=tuple(stored.get("router_start", ())),
            **{name: stored[name] for name in _LOG_FIELDS if name in stored},
        )


def combine_histories(histories: Sequence[TableHistory], partitions: int) -> list[TableHistory]:
    """Return the histories of new partitions, each of which may get rows from all the old partitions."""
    types = {name: sql_type for history in histories for name, sql_type in history.types.items()}
    combined = TableHistory(
        types,
        horizon_ms=max((history.horizon_ms for history in histories), default=0),
        imported_ms=max((history.imported_ms for history in histories), default=0),
    )
    for period in sorted(
        dict.fromkeys(period for history in histories for period in history.periods), key=lambda one: one.first_ms or 0
    ):
        combined = combined.with_records(period)
    first = replace(combined, missing_records=sum(history.missing_records for history in histories))
    return [first, *[combined] * (partitions - 1)]


def find_accepted_retention(table: str, histories: Iterable[TableHistory], deployment: DeploymentRecord) -> int:
    """Return the retention that `fluvial apply` has recorded, or else the one with which the partitions began. 0 is unlimited."""
    retentions = [history.retention_ms for history in histories]
    return deployment.retentions.get(table, max(retentions, default=0) if all(retentions) else 0)


def _read_period(stored: Mapping[str, Any]) -> Period:
    schema_ids = None if stored["schema_ids"] is None else tuple(stored["schema_ids"])
    return Period(tuple(stored["columns"]), schema_ids, stored["newest_ms"], stored["first_ms"])
