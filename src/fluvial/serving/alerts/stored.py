"""Reads stored alerts from the Cassandra table ``alerts``, for commands and the API.

The table has a partition for each rule and day. An alert is firing until it is resolved or withdrawn. By default, a list has the
firing alerts of any age, and the other alerts of the last seven days. In the catalogue of series, the keys of this table are the
rules.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import Any, Self

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.query import QueryTable, TimeRange, describe_table, parse_key, plan, read, read_batches
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.plan import ALL_TIME
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.base.query.tables import all_series, no_answer
from fluvial.stream_apps.declare.alerts import FIRING

TABLE = "alerts"
HISTORY = timedelta(days=7)
# The clocks of devices may be ahead.
AHEAD = timedelta(hours=1)
_DAY = timedelta(days=1)
# Days are read together if they are this close: an empty partition costs less than a query.
_MAX_GAP, _MAX_RANGE = timedelta(days=7), timedelta(days=366)


@dataclass(frozen=True, slots=True)
class AlertRanges:
    """The time ranges in which the listed alerts were raised.

    Attributes:
        history: the range for alerts in any state.
        firing: the range for firing alerts. It contains ``history``.
    """

    history: TimeRange
    firing: TimeRange

    @classmethod
    def from_bounds(cls, begin: datetime | None, end: datetime | None, now: datetime) -> Self:
        """Return the ranges for the bounds that a user has given. A default never hides a firing alert."""
        history_end = end or max(now, min(begin or now, ALL_TIME.end - AHEAD)) + AHEAD
        history_begin = begin or max(min(now, history_end), ALL_TIME.begin + HISTORY) - HISTORY
        return cls(TimeRange(history_begin, history_end), TimeRange(begin or ALL_TIME.begin, end or ALL_TIME.end))


def rules_with_alerts(session: Any, keyspace: str) -> list[str]:
    """Return the rules that have raised alerts, declared or not, from the catalogue of series.

    Raises:
        QueryError: there is no catalogue, or Cassandra does not answer.
    """
    return [parse_key(text)[0] for text, _, _ in all_series(session, keyspace, table=TABLE)]


def list_alert_ranges(session: Any, keyspace: str) -> dict[str, list[TimeRange]]:
    """Return time ranges that cover all alerts of each rule, newest first. They are short enough for a query each.

    Raises:
        QueryError: there is no such table, or Cassandra does not answer.
    """
    table = describe_table(session, keyspace, TABLE)
    reader = KeyRangeReader(session, CqlSelect(table, table.partition_columns, is_distinct=True))
    try:
        days = [(rule, datetime.combine(day.date(), time(), UTC)) for rule, day in reader.read_rows(KeyRange())]
    except DRIVER_ERRORS as e:
        raise no_answer(TABLE, e) from None
    ranges: dict[str, list[TimeRange]] = defaultdict(list)
    for rule, begin in sorted(days, reverse=True):
        spans = ranges[rule]
        if spans and spans[-1].begin - begin <= _MAX_GAP and spans[-1].end - begin <= _MAX_RANGE:
            spans[-1] = TimeRange(begin, spans[-1].end)
        else:
            spans.append(TimeRange(begin, min(begin, ALL_TIME.end - _DAY) + _DAY))
    return dict(ranges)


def clip_ranges(spans: Iterable[TimeRange], bounds: TimeRange) -> list[TimeRange]:
    """Return the parts of time ranges that are within another one."""
    clipped = (TimeRange(max(span.begin, bounds.begin), min(span.end, bounds.end)) for span in spans)
    return [span for span in clipped if span.begin < span.end]


def read_batches_of_rule(session: Any, keyspace: str, rule: str, spans: Iterable[TimeRange]) -> Iterator[pa.Table]:
    """Yield the alerts of a rule in some time ranges.

    Raises:
        QueryError: there is no such table, or Cassandra does not answer.
    """
    table = describe_table(session, keyspace, TABLE)
    for span in spans:
        for batch in read_batches(session, plan(table, [[rule]], span, columns=_list_columns(table))):
            yield pa.table(batch)


def read_alerts(session: Any, keyspace: str, rules: Sequence[str], span: TimeRange) -> pa.Table:
    """Return the alerts that were raised in a time range, newest first.

    Raises:
        QueryError: there is no such table, or Cassandra does not answer.
    """
    table = describe_table(session, keyspace, TABLE)
    keys = [[rule] for rule in rules] or [["-"]]
    return _sort_newest_first(read(session, plan(table, keys, span, columns=_list_columns(table))))


def list_alerts(
    session: Any, keyspace: str, rules: Sequence[str], ranges: AlertRanges, *, key: str | None, state: str
) -> pa.Table:
    """Return the alerts of some rules, newest first. ``state`` may be "all".

    Raises:
        QueryError: a range is empty, there is no such table, or Cassandra does not answer.
    """
    condition = pc.scalar(True) if key is None else pc.field("key") == key
    if state != "all":
        condition &= pc.field("state") == state
    parts = [read_alerts(session, keyspace, rules, ranges.history).filter(condition)]
    if ranges.firing != ranges.history and state in ("all", FIRING):
        stored_ranges = list_alert_ranges(session, keyspace)
        earlier = TimeRange(ranges.firing.begin, ranges.history.begin)
        later = TimeRange(ranges.history.end, ranges.firing.end)
        for rule in set(rules) & stored_ranges.keys():
            spans = clip_ranges(stored_ranges[rule], earlier) + clip_ranges(stored_ranges[rule], later)
            batches = read_batches_of_rule(session, keyspace, rule, spans)
            parts += [batch.filter(condition & (pc.field("state") == FIRING)) for batch in batches]
    return _sort_newest_first(pa.concat_tables([part.select(parts[0].column_names) for part in parts]))


def _list_columns(table: QueryTable) -> list[str]:
    return [name for name, _ in table.visible_columns]


def _sort_newest_first(alerts: pa.Table) -> pa.Table:
    return alerts.sort_by([("window_start", "descending"), ("rule", "ascending"), ("key", "ascending")])
