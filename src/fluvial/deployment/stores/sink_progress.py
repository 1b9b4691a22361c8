"""Reads and writes "progress records": what sinks have seen of Kafka, stored in Cassandra beside the rows.

Each generation of a view has one, with the ids and end offsets of its topics, and how far its rows were written. Comparing it
with Kafka later shows whether either server was lost or set back. The same table has two kinds of "notes": that a view is being
refilled, and the erasure number, by which a restore notices erased ids.
"""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import SINK_PROGRESS_TABLE, protect_name
from fluvial.base.formats.versions import SINK_PROGRESS

# The stored name of the column with the view.
_NAME_COLUMN = "pipeline"


@dataclass(frozen=True, slots=True)
class TopicEnds:
    """A topic at one moment.

    Attributes:
        id: Kafka's id; a recreated topic has another one.
        ends: the offset after the last record, by partition.
        newest_ms: no record before the end has a greater timestamp, by partition; −1 if that is not known.
    """

    id: str
    ends: tuple[int, ...]
    newest_ms: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class WrittenOffsets:
    """How far sinks had written a result topic.

    Attributes:
        topic_id: Kafka's id of the topic.
        offsets: the committed offsets, by partition.
        partition: the partition that had advanced most. Its rows are looked up in the table.
        is_lost: whether these rows were missing. That stays known after Kafka has deleted their records.
    """

    topic_id: str
    offsets: tuple[int, ...]
    partition: int
    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class SinkProgress:
    """The progress of one generation of a view: its topics by name, and its written rows, if there are any."""

    generation: int
    topics: Mapping[str, TopicEnds]
    written: WrittenOffsets | None = None


@dataclass(frozen=True, slots=True)
class _Note:
    """A row of the table that is no progress of a view. Sinks leave it alone.

    All releases parse each row as a `SinkProgress`, so a note is stored as one: its numbers take the place of written offsets.
    """

    name: str

    def read(self, session: Any, keyspace: str) -> tuple[int, ...] | None:
        """Return its numbers, or None if it is not set."""
        row = read_sink_progress(session, keyspace, self.name) if has_sink_progress_table(session, keyspace) else None
        return row.written.offsets if row and row.written else None

    def write(self, session: Any, keyspace: str, numbers: tuple[int, ...]) -> None:
        """Set the note. Without numbers, it is stored as a loss."""
        stored = WrittenOffsets(topic_id="", offsets=numbers, partition=0, is_lost=not numbers)
        write_sink_progress(session, keyspace, self.name, SinkProgress(0, {}, stored))

    def clear(self, session: Any, keyspace: str) -> None:
        write_sink_progress(session, keyspace, self.name, SinkProgress(0, {}))


def _refill_note(view: str) -> _Note:
    """Return the note that is set during a refill. Samples of rows cannot show that one has ended."""
    return _Note(f"{view}:refill")


def _erasure_note(group: str) -> _Note:
    """Return the note with the number of a worker group's last erasure."""
    return _Note(f"{group}:erasure")


def has_sink_progress_table(session: Any, keyspace: str) -> bool:
    """Return whether `fluvial init` has created the table."""
    return has_table(session, keyspace, SINK_PROGRESS_TABLE)


def has_table(session: Any, keyspace: str, table: str) -> bool:
    """Return whether the driver knows a table."""
    described = session.cluster.metadata.keyspaces.get(keyspace)
    return described is not None and table in described.tables


def read_sink_progress(session: Any, keyspace: str, view: str) -> SinkProgress | None:
    """Return the progress records of a view's highest generation. Blocking."""
    row = session.execute(_prepare_select(session, keyspace), (view,)).one()
    return None if row is None else _parse_progress(row)


def read_all_sink_progress(session: Any, keyspace: str, views: Sequence[str]) -> dict[str, SinkProgress]:
    """Return the newest progress record of each view that has one. The queries run at the same time. Blocking."""
    statement = _prepare_select(session, keyspace)
    answers = {view: session.execute_async(statement, (view,)) for view in views}
    return {view: _parse_progress(row) for view, answer in answers.items() for row in answer.result()}


def _prepare_select(session: Any, keyspace: str) -> Any:
    query = f"SELECT generation, topics, written FROM {_table(keyspace)} WHERE {_NAME_COLUMN} = ? LIMIT 1"  # noqa: S608
    return prepare_cached(session, query)


def _parse_progress(row: Any) -> SinkProgress:
    topics = {name: _parse_part(TopicEnds, ends) for name, ends in json.loads(row.topics).items()}
    written = json.loads(row.written)
    return SinkProgress(row.generation, topics, written and _parse_part(WrittenOffsets, written))


def write_sink_progress(session: Any, keyspace: str, view: str, progress: SinkProgress) -> None:
    """Replace the progress records of a view's generation. Blocking."""
    query = f"INSERT INTO {_table(keyspace)} ({_NAME_COLUMN}, generation, topics, written) VALUES (?, ?, ?, ?)"  # noqa: S608
    fields = asdict(progress)
    values = view, progress.generation, json.dumps(fields["topics"]), json.dumps(fields["written"])
    session.execute(prepare_cached(session, query), values)


def has_sink_progress(session: Any, keyspace: str, view: str, generation: int) -> bool:
    """Return whether a view has a progress record of ``generation`` or an earlier one. Blocking."""
    if not has_sink_progress_table(session, keyspace):
        return False
    query = f"SELECT generation FROM {_table(keyspace)} WHERE {_NAME_COLUMN} = ? AND generation <= ? LIMIT 1"  # noqa: S608
    return session.execute(prepare_cached(session, query), (view, generation)).one() is not None


def begin_refill(session: Any, keyspace: str, view: str, generation: int) -> None:
    """Record that the table of a view lacks rows until `end_refill`. Blocking."""
    _refill_note(view).write(session, keyspace, ())
    progress = read_sink_progress(session, keyspace, view)
    if progress is None or progress.generation != generation:
        write_sink_progress(session, keyspace, view, SinkProgress(generation, {}))


def end_refill(session: Any, keyspace: str, view: str) -> None:
    """Record that the table of a view is complete again, also where sinks have noted its loss. Blocking."""
    if progress := read_sink_progress(session, keyspace, view):
        write_sink_progress(session, keyspace, view, dataclasses.replace(progress, written=None))
    # The saved rows may be of an earlier generation than the written ones, as after a backup during an edit.
    # Without a record that is as old, the next rebuild would take the keyspace for a new one.
    if not has_sink_progress(session, keyspace, view, 0):
        write_sink_progress(session, keyspace, view, SinkProgress(0, {}))
    _refill_note(view).clear(session, keyspace)


def is_refilling(session: Any, keyspace: str, view: str) -> bool:
    """Return whether a refill has begun, and not ended. Blocking."""
    return _refill_note(view).read(session, keyspace) is not None


def read_stored_erasure_number(session: Any, keyspace: str, group: str) -> int:
    """Return the number of a worker group's last erasure, or 0 if none is recorded. Blocking."""
    numbers = _erasure_note(group).read(session, keyspace)
    return numbers[0] if numbers else 0


def store_erasure_number(session: Any, keyspace: str, group: str, number: int) -> None:
    """Record the number of a worker group's last erasure, if the table of the progress records exists. Blocking."""
    if has_sink_progress_table(session, keyspace):
        _erasure_note(group).write(session, keyspace, (number,))


def _table(keyspace: str) -> str:
    return f"{protect_name(keyspace)}.{SINK_PROGRESS_TABLE}"


def _parse_part[Part: (TopicEnds, WrittenOffsets)](part_class: type[Part], stored: Mapping[str, Any]) -> Part:
    field_names = [field.name for field in dataclasses.fields(part_class)]
    SINK_PROGRESS.require_known_fields(stored, field_names, f"table {SINK_PROGRESS_TABLE}")
    return part_class(**_with_tuples(stored))


def _with_tuples(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()}
