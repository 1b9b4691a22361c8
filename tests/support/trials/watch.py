"""Observes a running fault trial: versions of table rows, consumer lag and recovery times."""

import contextlib
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from cassandra.metadata import protect_name

from fluvial.base.cassandra import close, connect
from fluvial.base.transport.groups import GroupProgress
from fluvial.errors import FluvialError
from fluvial.settings import CassandraSettings, KafkaSettings
from fluvial.stream_apps.plan.views.planned import PlannedView
from support.trials.views import GROWING_VIEWS

POLL_SECONDS = 0.25


class VersionReader(threading.Thread):
    """Context manager that reads whole tables repeatedly at quorum. I3: no write timestamp decreases.

    No row of `GROWING_VIEWS` disappears. A deleted row of another view can only return with a greater timestamp.
    """

    def __init__(self, cassandra: CassandraSettings, views: Sequence[PlannedView]) -> None:
        super().__init__(name="version-reader", daemon=True)
        self._cassandra = cassandra.model_copy(update={"read_consistency": "QUORUM", "request_timeout_seconds": 20.0})
        self._views = views
        self._done = threading.Event()
        self.seen: dict[tuple[Any, ...], int] = {}
        self._deleted: dict[tuple[Any, ...], int] = {}
        self.rounds = 0
        self.violations: list[str] = []
        self.errors: list[str] = []

    def run(self) -> None:
        """Read until stopped; a failed read is no violation."""
        session: Any = None
        while not self._done.wait(POLL_SECONDS):
            try:
                if session is None:
                    session = connect(self._cassandra, "read", keyspace=self._cassandra.keyspace)
                for view in self._views:
                    self._read(session, view)
                self.rounds += 1
            except Exception as e:
                self.errors.append(repr(e))
        if session is not None:
            close(session)

    def __enter__(self) -> "VersionReader":
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._done.set()
        self.join(60)

    def _read(self, session: Any, view: PlannedView) -> None:
        key = ", ".join(map(protect_name, (*view.layout.partition_key, *view.layout.clustering)))
        # The last column of each view is never null.
        query = f"SELECT {key}, writetime({protect_name(view.columns[-1].name)}) AS version FROM {view.name}"
        found = {(view.name, *row[:-1]): row[-1] for row in session.execute(query)}
        for row, version in found.items():
            before = self.seen.get(row)
            if before is not None and version < before:
                self.violations.append(
                    f"I3: {row} changed back from {before >> 44}/{before & (1 << 44) - 1} to {version}"
                )
            if version <= self._deleted.pop(row, -1):
                self.violations.append(f"I3: {row} has returned")
            self.seen[row] = version
        for row in [r for r in self.seen if r[0] == view.name and r not in found]:
            if view.name not in GROWING_VIEWS:
                self._deleted[row] = self.seen[row]
            else:
                self.violations.append(f"I3: {row} disappeared")
            del self.seen[row]


@dataclass
class Recovery:
    """The recovery after a process was killed.

    ``ends`` are the end offsets at that time. ``seconds`` is how long it took to commit them, None until then.
    """

    name: str
    group: str
    ends: dict[tuple[str, int], int]
    since: float
    seconds: float | None = None


@dataclass
class ConsumerGroups:
    """The consumer groups of a trial and their topics."""

    kafka: KafkaSettings
    topics: dict[str, frozenset[str]]
    recoveries: list[Recovery] = field(default_factory=list)
    _progress: GroupProgress | None = None

    def start_recovery(self, name: str, group: str) -> None:
        """Start to measure a recovery."""
        ends: dict[tuple[str, int], int] = {}
        with contextlib.suppress(FluvialError):
            ends = {(p.topic, p.partition): p.end for p in self.positions(group)}
        self.recoveries.append(Recovery(name, group, ends, time.monotonic()))

    def update_recoveries(self) -> None:
        """Set the duration of recoveries that are now complete."""
        for group in {r.group for r in self.recoveries if r.seconds is None}:
            committed = {(p.topic, p.partition): max(p.committed, 0) for p in self.positions(group)}
            now = time.monotonic()
            for r in self.recoveries:
                if r.group == group and r.seconds is None and all(committed[at] >= end for at, end in r.ends.items()):
                    r.seconds = now - r.since

    def lag(self) -> tuple[int, tuple[int, ...]]:
        """Return the total consumer lag, and the end offsets of all partitions."""
        found = [p for group in self.topics for p in self.positions(group)]
        return sum(p.lag for p in found), tuple(p.end for p in found)

    def positions(self, group: str) -> Iterable[Any]:
        """Return the committed and end offsets of a group.

        Raises:
            TransportError: Kafka does not answer.
        """
        if self._progress is None:
            self._progress = GroupProgress(self.kafka)
        return self._progress.positions(group, self.topics[group])
