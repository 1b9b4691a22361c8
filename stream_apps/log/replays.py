"""The table ``replays``: generation and progress of each replay, and the check of a worker's generation against them."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from datetime import UTC, datetime
from typing import Any

from cassandra import ConsistencyLevel, InvalidRequest
from cassandra.query import SimpleStatement

from fluvial.base.cassandra import DRIVER_ERRORS, CassandraError, connected
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

READING = "reading"
WRITING = "writing"
DONE = "done"
REFUSED = "refused"
# A replay across partitions has ended, but could not write windows of split keys that were still open.
PARTIAL = "partial"

log = logging.getLogger(__name__)


class ReplayError(FluvialError):
    """A replay is invalid or cannot be carried out."""


class MissingReplaysError(ReplayError):
    """The table ``replays`` does not exist."""


@dataclass(frozen=True, slots=True)
class ReplayRecord:
    """One replay. ``starts`` and ``ends`` are the offset range of each source partition.

    ``lateness`` is "declared", "unlimited" or milliseconds. ``finished`` are the partitions whose rows are written.
    """

    pipeline: str
    generation: int
    status: str
    origin: str
    destination: str
    range_begin: datetime
    range_end: datetime
    lateness: str
    across_partitions: bool
    starts: Mapping[int, int]
    ends: Mapping[int, int]
    worker_generation: int
    fingerprint: str
    finished: frozenset[int] = frozenset()
    changed: int = 0
    added: int = 0
    unchanged: int = 0
    started_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    updated_at: datetime = field(default_factory=lambda: datetime.now(UTC))

    @property
    def into_result_topic(self) -> bool:
        """Whether the rows are written to the pipeline's table, not to a side table."""
        return self.destination.endswith(f"fluvial.{self.pipeline}")  # topics can have a prefix


_COLUMNS = tuple(f.name for f in fields(ReplayRecord))


class ReplayRecords:
    """Reads and writes the table ``replays``. Blocking."""

    def __init__(self, session: Any, keyspace: str) -> None:
        self._session = session
        self._table = f"{keyspace}.replays"

    def of(self, pipeline: str) -> list[ReplayRecord]:
        """Return a pipeline's replays, newest first.

        Raises:
            ReplayError: the table does not exist, or Cassandra does not answer.
        """
        query = f"SELECT {', '.join(_COLUMNS)} FROM {self._table} WHERE pipeline = %s"  # noqa: S608 — own names
        return [_record(row) for row in self._run(query, (pipeline,))]

    def find_next_generation(self, record: ReplayRecord) -> int:
        """Return the generation of a new replay: above those of the worker and of the pipeline's replays."""
        return max([record.worker_generation, *(run.generation for run in self.of(record.pipeline))]) + 1

    def allocate(self, record: ReplayRecord) -> ReplayRecord:
        """Store a new replay under the next generation."""
        generation = self.find_next_generation(record)
        marks = ", ".join("%s" for _ in _COLUMNS)
        query = f"INSERT INTO {self._table} ({', '.join(_COLUMNS)}) VALUES ({marks}) IF NOT EXISTS"  # noqa: S608
        while True:
            new = replace(record, generation=generation)
            if self._run(query, _values(new)).one()[0]:
                return new
            generation += 1

    def update(self, record: ReplayRecord) -> ReplayRecord:
        """Store a run's offsets, status, finished partitions and counts."""
        new = replace(record, updated_at=datetime.now(UTC))
        query = (
            f"UPDATE {self._table} SET status = %s, finished = %s, changed = %s, added = %s, unchanged = %s, "  # noqa: S608
            "updated_at = %s, starts = %s, ends = %s, fingerprint = %s WHERE pipeline = %s AND generation = %s IF EXISTS"
        )
        values = (new.status, set(new.finished), new.changed, new.added, new.unchanged, new.updated_at)
        self._run(query, (*values, dict(new.starts), dict(new.ends), new.fingerprint, new.pipeline, new.generation))
        return new

    def _run(self, query: str, values: tuple[Any, ...]) -> Any:
        statement = SimpleStatement(query, serial_consistency_level=ConsistencyLevel.LOCAL_SERIAL)
        try:
            return self._session.execute(statement, values)
        except InvalidRequest as e:
            raise MissingReplaysError(f"{self._table}: {e}", hint="run `fluvial init` to create the table") from None
        except DRIVER_ERRORS as e:
            raise ReplayError(
                f"cannot access {self._table}: {type(e).__name__}: {e}", hint="check Cassandra with `fluvial status`"
            ) from None


def _record(row: Any) -> ReplayRecord:
    values = dict(zip(_COLUMNS, row, strict=True))
    for name in ("range_begin", "range_end", "started_at", "updated_at"):
        values[name] = values[name].replace(tzinfo=UTC)
    for name in ("starts", "ends"):
        values[name] = dict(values[name] or {})
    values["finished"] = frozenset(values["finished"] or ())
    return ReplayRecord(**values)


def _values(record: ReplayRecord) -> tuple[Any, ...]:
    plain = {name: getattr(record, name) for name in _COLUMNS}
    plain |= {"starts": dict(record.starts), "ends": dict(record.ends), "finished": set(record.finished)}
    return tuple(plain[name] for name in _COLUMNS)


def check_generation(settings: Settings, catalog: Catalog) -> None:
    """Check that a worker's generation is above those of earlier replays. If Cassandra does not answer, only warn.

    A worker with a raised generation recomputes all rows. They would not replace rows of a replay with the same or a
    higher generation. Blocking; does nothing if the generation is 0.

    Raises:
        ReplayError: the generation is too low; the hint has a sufficient one.
    """
    generation = settings.worker.generation
    if generation == 0:
        return
    pipelines = [p.name for p in catalog.select(settings.worker.pipelines)]
    try:
        with connected(settings.cassandra, "read") as session:
            records = ReplayRecords(session, settings.cassandra.keyspace)
            runs = {name: records.of(name) for name in pipelines}
    except (CassandraError, ReplayError) as e:
        log.warning("Cannot check whether generation %d is above those of all replays: %s", generation, e.message)
        return
    deployment = read_deployment(settings) if any(runs.values()) else DeploymentRecord(generation)
    hiding = [run for name in pipelines if (run := hiding_replay(runs[name], deployment.generation(name)))]
    if hiding:
        newest = max(hiding, key=lambda run: run.generation - deployment.generation(run.pipeline))
        own = deployment.generation(newest.pipeline)
        raise ReplayError(
            f"a replay of {newest.pipeline} already uses generation {newest.generation}: its rows would replace "
            f"those of this worker's generation {own}",
            hint=f"set worker.generation={generation + newest.generation - own + 1}",
        )


def hiding_replay(runs: list[ReplayRecord], generation: int) -> ReplayRecord | None:
    """Return the replay with the highest generation whose rows would take precedence over a restarted worker's.

    Normally a replay has a higher generation than the worker, because it corrects the worker's rows. It is a problem
    only if the worker's generation was raised since, but not above that of the replay.
    """
    hiding = [run for run in runs if run.into_result_topic and run.worker_generation < generation <= run.generation]
    return max(hiding, key=lambda run: run.generation, default=None)
