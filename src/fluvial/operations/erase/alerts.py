"""Finds and deletes the alerts of the erased ids in Cassandra, for `fluvial erase`.

The `Subject` has those ids and their field. A deletion gets the last version of the highest generation in use as its timestamp,
so a sink cannot restore an alert from its topic.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from cassandra.concurrent import execute_concurrent_with_args

from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.row_versions import generation_of, last_version
from fluvial.base.query import describe_table
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.operations.erase.topics import Subject
from fluvial.serving.alerts.stored import TABLE
from fluvial.stream_apps.plan.views.planned import PlannedView

CONCURRENCY = 64
_PRIMARY_KEY = ("rule", "day", "window_start", "key")

# The write timestamp of each alert, by its primary key.
AlertVersions = dict[tuple[Any, ...], int]


class StoredAlerts:
    """The alerts in the session's keyspace, which may lack their table. Blocking; all methods raise the driver's errors."""

    def __init__(self, session: Any) -> None:
        self._session = session

    def find(self, subject: Subject, views: Sequence[PlannedView]) -> AlertVersions:
        """Return the alerts of a subject."""
        rows = self._scan(["pipeline"], ["WRITETIME(window_end)"])
        return {
            (rule, day.date(), start, key): written or 0
            for rule, day, start, key, view, written in rows
            if subject.owns_alert(views, view, key)
        }

    def delete(self, alerts: AlertVersions, worker_generation: int) -> None:
        """Delete the alerts that `find` has returned."""
        if not alerts:
            return
        where = " AND ".join(f"{protect_name(name)} = ?" for name in _PRIMARY_KEY)
        table = f"{protect_name(self._session.keyspace)}.{TABLE}"
        statement = self._session.prepare(f"DELETE FROM {table} USING TIMESTAMP ? WHERE {where}")  # noqa: S608 (quoted)
        timestamp = last_version(max(worker_generation, generation_of(max(alerts.values()))))
        execute_concurrent_with_args(self._session, statement, [(timestamp, *key) for key in alerts], CONCURRENCY)

    def read_states(self) -> set[tuple[str, str, bool]]:
        """Return the rule and key of all alerts, each with whether it is active."""
        return {(rule, key, resolved_at is None) for rule, _, _, key, resolved_at in self._scan(["resolved_at"], [])}

    def _scan(self, columns: Sequence[str], expressions: Sequence[str]) -> Iterator[tuple[Any, ...]]:
        keyspace = self._session.keyspace
        if TABLE in self._session.cluster.metadata.keyspaces[keyspace].tables:
            selection = CqlSelect(
                describe_table(self._session, keyspace, TABLE), [*_PRIMARY_KEY, *columns], expressions
            )
            yield from KeyRangeReader(self._session, selection).read_rows(KeyRange())
