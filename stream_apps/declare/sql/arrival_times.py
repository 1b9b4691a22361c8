"""The table option ``arrival_time``, which names a column for the broker's timestamp of each record.

Decoding fills that column, so it is a function of the log, and the same for every reader. Senders cannot know its value, and it
differs between the copies of an event. So nothing that accepts, partitions or identifies an event may depend on it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from fluvial.stream_apps.declare.external import TIMESTAMP
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.declare.sql.options import Option

ARRIVAL_TIME = "arrival_time"


def mark_arrival_time(table: SqlTable, name: str) -> SqlTable:
    """Return a table in which one column is the arrival time."""
    return replace(table, columns=tuple(replace(one, is_arrival_time=one.name == name) for one in table.columns))


def check_arrival_time(table: SqlTable, options: Mapping[str, Option]) -> None:
    """Raise a `PipelineError` if the option conflicts with the table's other options or with the column's constraints."""
    for column in table.columns:
        for problem, hint in _list_obstacles(table, column) if column.is_arrival_time else ():
            options[ARRIVAL_TIME].location.refuse(problem, hint)


def _list_obstacles(table: SqlTable, column: SqlColumn) -> Iterator[tuple[str, str]]:
    name = column.name
    if table.primary_key:
        yield f"{ARRIVAL_TIME} is an option of tables of events", "remove it, or the PRIMARY KEY if rows never change"
    if table.source is not None:
        yield (
            "the events of an external table arrive again with each new copy",
            f"remove {ARRIVAL_TIME}, and use the time of each record: fields = {{'{name}': '{TIMESTAMP}'}}",
        )
    if name in (table.key, table.time, *table.identity_columns):
        yield (
            f"{name} differs when an event is sent again, so it cannot be the key, the time or a part of the identity",
            f"add another TIMESTAMPTZ column for {ARRIVAL_TIME}",
        )
    is_checked = any(name in check.columns for check in table.checks)
    if is_checked or not column.is_nullable or column.default is not None or column.time_digits is not None:
        yield (
            f"senders do not give {name} a value, so it cannot have NOT NULL, a CHECK, a DEFAULT or a precision",
            f"declare it as {name} TIMESTAMPTZ",
        )
    if not table.sent_columns:
        yield f"{name} is the only column, so senders would have nothing to send", "add a column"
