"""Reading stored alerts from Cassandra."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.formats.parsing.timestamps import parse_time
from fluvial.serving.query import TimeRange, describe_table, parse_key, plan, read
from fluvial.serving.query.tables import all_series

TABLE = "alerts"


def time_range(since: str, until: str | None) -> TimeRange:
    """Parse a time range. The default end is one hour from now, because device clocks may be ahead.

    Raises:
        TimeFormatError: a text is not a valid time.
    """
    now = datetime.now(UTC)
    return TimeRange(parse_time(since, now), parse_time(until or "+1h", now))


def rules_with_alerts(session: Any, keyspace: str) -> list[str]:
    """Return the rules that have raised alerts, declared or not, from the catalogue of series.

    Raises:
        QueryError: there is no catalogue, or Cassandra does not answer.
    """
    return [parse_key(text)[0] for text, _, _ in all_series(session, keyspace, table=TABLE)]


def read_alerts(
    session: Any, keyspace: str, rules: Sequence[str], span: TimeRange, *, key: str | None = None, state: str = "all"
) -> pa.Table:
    """Return the alerts that were raised in a time range, newest first.

    Raises:
        QueryError: there is no such table, or Cassandra does not answer.
    """
    table = describe_table(session, keyspace, TABLE)
    columns = [name for name, _ in table.columns if name != table.bucket]
    found = read(session, plan(table, [[r] for r in rules] or [["-"]], span, columns=columns))
    if key is not None:
        found = found.filter(pc.equal(found["key"], key))
    if state != "all":
        found = found.filter(pc.equal(found["state"], state))
    return found.sort_by([("window_start", "descending"), ("rule", "ascending"), ("key", "ascending")])
