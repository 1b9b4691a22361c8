"""Proposes the record key, the identity and a first view for the rows of a table, for `fluvial infer`.

The first view is an example that the user can run at once. A "source" is the label of what sends a series of rows, such as a
sensor. A "divider" is a further label, such as a metric or a unit, without which different quantities would be added up. Rows are
"scheduled" if they come at regular intervals.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto

import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.columnar.records import I64
from fluvial.producers.files.column_names import QUANTITY_NAME, VALUE, has_name
from fluvial.producers.inference.columns import SampledColumn, number_groups
from fluvial.producers.inference.grains import (
    CALENDAR_GRAINS,
    FILE_GRAINS,
    TOPIC_GRAINS,
    Grain,
    are_dates,
    choose_grain,
)
from fluvial.producers.inference.identities import (
    MIN_ROWS,
    IdentityChoice,
    choose_identity,
    list_event_ids,
    names_message,
)
from fluvial.producers.inference.labels import (
    MIN_FILLED_SHARE,
    choose_category,
    choose_record_key,
    choose_series,
    list_dividers,
    list_labels,
    names_participant,
    recurs,
)
from fluvial.producers.inference.measures import Measure, MeasureKind, choose_main_column, describe_measure, names_money
from fluvial.producers.inference.series import has_regular_steps

UTC_DAYS_NOTE = "The days of the view are those of UTC. For local days, run `fluvial infer` with --timezone."


class TableCoverage(Enum):
    """How much of a table the rows are."""

    #: All rows, as in a file.
    WHOLE = auto()
    #: The newest records of a topic, which may span moments, and have each sensor only once.
    NEWEST = auto()


# The key of a topic's table is NOT NULL, so a record without it is a dead letter.
_MIN_FILLED_SHARES = {TableCoverage.WHOLE: MIN_FILLED_SHARE, TableCoverage.NEWEST: 0.98}


@dataclass(frozen=True, slots=True)
class EventTimes:
    """The time of each row.

    Attributes:
        name: the name of their column.
        milliseconds: the times since 1970. Times without a zone are read as UTC.
        is_arrival: whether they are Kafka's timestamps, of which a repeated event gets a new one.
    """

    name: str
    milliseconds: I64
    is_arrival: bool = False


@dataclass(frozen=True, slots=True)
class FirstView:
    """A view that counts rows and aggregates a measure, by some columns and by buckets of a time.

    Attributes:
        zone: the zone in which days begin, as a name or an offset such as +01:00; None for UTC.
    """

    groups: tuple[str, ...] = ()
    measure: Measure | None = None
    time: str | None = None
    grain: Grain = "hour"
    zone: str | None = None

    def list_notes(self) -> Iterator[str]:
        """Yield sentences about what the view assumes."""
        measure = self.measure
        if measure is not None and measure.kind is MeasureKind.CUMULATIVE:
            yield f"{measure.name} hardly ever falls, so it is taken for a cumulative meter, whose increase counts."
        if measure is not None and measure.kind is MeasureKind.UNCLEAR:
            yield f"{measure.name} may have readings of a cumulative meter, so it is neither summed nor averaged."

    @property
    def has_calendar_grain(self) -> bool:
        """Whether its buckets depend on a zone."""
        return self.time is not None and self.grain in CALENDAR_GRAINS


@dataclass(frozen=True, slots=True)
class Proposal:
    """What suits a table of events."""

    key: str | None
    identity: IdentityChoice
    view: FirstView


def propose_for_events(columns: Sequence[SampledColumn], times: EventTimes, extent: TableCoverage) -> Proposal:
    """Return a proposal for at least one event. ``columns`` are all but their time."""
    times_ms = times.milliseconds
    labels = [label for label in list_labels(columns) if label.filled_share >= _MIN_FILLED_SHARES[extent]]
    sources = choose_series(labels, times_ms)
    main_column = choose_main_column(_without(columns, sources))
    series = [*sources, *(list_dividers(labels, sources, main_column) if main_column else [])]
    is_scheduled = has_regular_steps(series, times_ms) and (bool(sources) or _may_have_one_source(labels, main_column))
    if is_scheduled and not sources:
        # Any constant label may be what tells the next file or producer from this one.
        series = [*(label for label in _without(labels, series) if not label.varies), *series]

    # The serial numbers of tested parts name devices too, but a view by them would be a copy of the file.
    shows_recurrence = extent is TableCoverage.WHOLE and len(times_ms) >= MIN_ROWS
    is_by_series = (recurs(sources[0]) or not shows_recurrence) if sources else is_scheduled
    groups = series if is_by_series else _list_groups(labels, main_column)
    measure = describe_measure(main_column, columns, groups, times_ms) if main_column else None
    grain = choose_grain(times_ms, groups, FILE_GRAINS if extent is TableCoverage.WHOLE else TOPIC_GRAINS)
    view = FirstView(tuple(group.name for group in groups), measure, times.name, grain)

    is_sensor = bool(sources) and _is_measured_by_sensor(main_column, measure) and not are_dates(times_ms)
    identity = _choose_identity(columns, times, series if is_scheduled or is_sensor else None)
    key = None if is_scheduled and not sources else choose_record_key(labels, sources)
    return Proposal(key.name if key else None, identity, view)


def propose_for_rows(columns: Sequence[SampledColumn], primary_key: Sequence[str]) -> FirstView:
    """Return a view of the current rows of a table without a time."""
    # A part of a primary key can have groups, but the whole one cannot.
    labels = [label for label in list_labels(columns) if [label.name] != list(primary_key)]
    main_column = choose_main_column([column for column in columns if column.name not in primary_key])
    groups = _list_groups(labels, main_column)
    measure = describe_measure(main_column, columns, groups, None) if main_column else None
    return FirstView(tuple(group.name for group in groups), measure)


def _without(columns: Sequence[SampledColumn], others: Sequence[SampledColumn]) -> list[SampledColumn]:
    names = {other.name for other in others}
    return [column for column in columns if column.name not in names]


def _list_groups(labels: Sequence[SampledColumn], main_column: SampledColumn | None) -> list[SampledColumn]:
    dividers = list_dividers(labels, [], main_column) if main_column else []
    category = choose_category(_without(labels, dividers))
    return [category, *dividers] if category else dividers


def _may_have_one_source(labels: Sequence[SampledColumn], main_column: SampledColumn | None) -> bool:
    """Whether the labels may all be states of one series, as the weather or the tariff are."""
    has_money = main_column is not None and names_money(main_column.path)
    if has_money and choose_category(labels) is not None:
        return False
    return not any(map(names_participant, labels))


def _is_measured_by_sensor(column: SampledColumn | None, measure: Measure | None) -> bool:
    """Whether the main measure seems to come from a sensor, so that source and time identify an event.

    A sensor has one value at a time, whereas a station can have two departures, and a device two clicks.
    """
    if column is None or measure is None:
        return False
    if measure.kind is MeasureKind.AMOUNT:
        return False
    names_quantity = QUANTITY_NAME.search(column.path) is not None or has_name(column.path, VALUE)
    return names_quantity or measure.kind is not MeasureKind.LEVEL


def _choose_identity(
    columns: Sequence[SampledColumn], times: EventTimes, reading_labels: Sequence[SampledColumn] | None
) -> IdentityChoice:
    """Choose among the ids of events, and the series with the time.

    ``reading_labels`` tell the series apart. They are None if the events are not the readings of a series.
    """
    row_count = len(times.milliseconds)
    labels = list_labels(columns)
    if times.is_arrival:
        message_ids = filter(names_message, list_event_ids(labels, columns))
        return choose_identity(columns, [[label] for label in message_ids], row_count)
    time_codes = number_groups([times.milliseconds], row_count)
    time = SampledColumn(times.name, times.name, TIMESTAMPTZ, time_codes, pa.array([], pa.large_string()))
    all_columns = [*columns, time]
    # With the time, a later event about the same order is not taken for a repeat.
    candidates = [[label, time] for label in list_event_ids(labels, all_columns)]
    if reading_labels is not None and all(label.is_complete for label in reading_labels):
        candidates.append([*reading_labels, time])
    return choose_identity(all_columns, candidates, row_count)
