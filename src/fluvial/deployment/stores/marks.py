"""Marks: what sinks have seen of Kafka, stored in Cassandra beside the rows."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, TypeVar

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import MARKS_TABLE, protect_name
from fluvial.base.formats.versions import SINK_MARK


@dataclass(frozen=True, slots=True)
class TopicMark:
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
class WrittenMark:
    """How far sinks had written a result topic.

    Attributes:
        topic_id: Kafka's id of the topic.
        offsets: the committed offsets, by partition.
        partition: the one that had advanced most. Its rows are looked up in the table.
        is_lost: whether they were missing. That stays known after Kafka has deleted them.
    """

    topic_id: str
    offsets: tuple[int, ...]
    partition: int
    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class Marks:
    """The marks of one generation of a pipeline: its topics by name, and its written rows, if there are any."""

    generation: int
    topics: Mapping[str, TopicMark]
    written: WrittenMark | None = None


# After the name of a view: marks that `fluvial apply` writes, and sinks leave alone. Samples cannot show that a refill has ended.
_REFILL_SUFFIX = ":refill"
# After the name of a worker group: a mark whose only offset is the number of the last erasure.
_ERASURE_SUFFIX = ":erasure"

_Mark = TypeVar("_Mark", TopicMark, WrittenMark)


def has_marks_table(session: Any, keyspace: str) -> bool:
    """Return whether `fluvial init` has created the table."""
    return has_table(session, keyspace, MARKS_TABLE)


def has_table(session: Any, keyspace: str, table: str) -> bool:
    """Return whether the driver knows a table."""
    described = session.cluster.metadata.keyspaces.get(keyspace)
    return described is not None and table in described.tables


def read_marks(session: Any, keyspace: str, pipeline: str) -> Marks | None:
    """Return the marks of a pipeline's highest generation. Blocking."""
    row = session.execute(_prepare_select(session, keyspace), (pipeline,)).one()
    return None if row is None else _parse_marks(row)


def read_all_marks(session: Any, keyspace: str, pipelines: Sequence[str]) -> dict[str, Marks]:
    """Return the `read_marks` of those pipelines that have any. The queries run at the same time. Blocking."""
    statement = _prepare_select(session, keyspace)
    answers = {pipeline: session.execute_async(statement, (pipeline,)) for pipeline in pipelines}
    return {pipeline: _parse_marks(row) for pipeline, answer in answers.items() for row in answer.result()}


def _prepare_select(session: Any, keyspace: str) -> Any:
    query = f"SELECT generation, topics, written FROM {_table(keyspace)} WHERE pipeline = ? LIMIT 1"  # noqa: S608
    return prepare_cached(session, query)


def _parse_marks(row: Any) -> Marks:
    topics = {name: _parse_mark(TopicMark, mark) for name, mark in json.loads(row.topics).items()}
    written = json.loads(row.written)
    return Marks(row.generation, topics, written and _parse_mark(WrittenMark, written))


def write_marks(session: Any, keyspace: str, pipeline: str, marks: Marks) -> None:
    """Replace the marks of a pipeline's generation. Blocking."""
    query = f"INSERT INTO {_table(keyspace)} (pipeline, generation, topics, written) VALUES (?, ?, ?, ?)"  # noqa: S608
    fields = asdict(marks)
    values = pipeline, marks.generation, json.dumps(fields["topics"]), json.dumps(fields["written"])
    session.execute(prepare_cached(session, query), values)


def has_marks(session: Any, keyspace: str, pipeline: str, generation: int) -> bool:
    """Return whether the keyspace has known a pipeline since a generation or longer. Blocking."""
    if not has_marks_table(session, keyspace):
        return False
    query = f"SELECT generation FROM {_table(keyspace)} WHERE pipeline = ? AND generation <= ? LIMIT 1"  # noqa: S608
    return session.execute(prepare_cached(session, query), (pipeline, generation)).one() is not None


def begin_refill(session: Any, keyspace: str, view: str, generation: int) -> None:
    """Record that the table of a view lacks rows until `end_refill`. Blocking."""
    write_marks(session, keyspace, view + _REFILL_SUFFIX, Marks(0, {}, WrittenMark("", (), 0, is_lost=True)))
    marks = read_marks(session, keyspace, view)
    if marks is None or marks.generation != generation:
        write_marks(session, keyspace, view, Marks(generation, {}))


def end_refill(session: Any, keyspace: str, view: str) -> None:
    """End that loss, also as sinks have noted it. Blocking."""
    if marks := read_marks(session, keyspace, view):
        write_marks(session, keyspace, view, dataclasses.replace(marks, written=None))
    write_marks(session, keyspace, view + _REFILL_SUFFIX, Marks(0, {}))


def is_refilling(session: Any, keyspace: str, view: str) -> bool:
    """Return whether a refill has begun, and not ended. Blocking."""
    marks = read_marks(session, keyspace, view + _REFILL_SUFFIX) if has_marks_table(session, keyspace) else None
    return marks is not None and marks.written is not None


def read_erasure_mark(session: Any, keyspace: str, group: str) -> int:
    """Return the number that `write_erasure_mark` has last got, or 0. Blocking."""
    marks = read_marks(session, keyspace, group + _ERASURE_SUFFIX) if has_marks_table(session, keyspace) else None
    return marks.written.offsets[0] if marks and marks.written else 0


def write_erasure_mark(session: Any, keyspace: str, group: str, number: int) -> None:
    """Record the last erasure of a worker group; see `snapshots.erasures`. Blocking."""
    if has_marks_table(session, keyspace):
        write_marks(session, keyspace, group + _ERASURE_SUFFIX, Marks(0, {}, WrittenMark("", (number,), 0)))


def _table(keyspace: str) -> str:
    return f"{protect_name(keyspace)}.{MARKS_TABLE}"


def _parse_mark(mark_class: type[_Mark], stored: Mapping[str, Any]) -> _Mark:
    field_names = [field.name for field in dataclasses.fields(mark_class)]
    SINK_MARK.require_known_fields(stored, field_names, f"table {MARKS_TABLE}")
    return mark_class(**_with_tuples(stored))


def _with_tuples(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()}
