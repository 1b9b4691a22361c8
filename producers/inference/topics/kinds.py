"""Recognises from a sample whether a topic has events, or changes of something that has a current state.

`fluvial infer` uses the kind to decide on a primary key, and to avoid a view that would add up the versions of a row.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fluvial.producers.external.json_schemas import without_envelope


@dataclass(frozen=True, slots=True)
class TopicKind:
    """What the records of a topic are.

    Attributes:
        description: how a note names this kind.
        has_changes: whether a record can replace or delete an earlier one, so that sums over records mean nothing.
        operation: the path that tells inserts, updates and deletions apart.
        changed_at: the path of the time of a change.
        has_logical_types: whether its numbers and texts may stand for times and decimals.
    """

    description: str
    has_changes: bool = True
    operation: str = ""
    changed_at: str = ""
    has_logical_types: bool = False


EVENTS = TopicKind("events", has_changes=False)
COMPACTED = TopicKind("versions of keys (it is compacted)")
WITH_TOMBSTONES = TopicKind("versions of keys (some records are tombstones)")
DEBEZIUM = TopicKind("change data of Debezium", operation="op", changed_at="source.ts_ms", has_logical_types=True)
_FLATTENED = TopicKind(
    "flattened change data of Debezium", operation="__op", changed_at="__source_ts_ms", has_logical_types=True
)
# The formats of change data, by the fields that their records have.
_CHANGE_FORMATS: Mapping[tuple[str, ...], TopicKind] = {
    ("op", "after"): DEBEZIUM,
    ("op", "before"): DEBEZIUM,
    ("__op",): _FLATTENED,
    ("__deleted",): _FLATTENED,
    ("database", "table", "type", "data"): TopicKind(
        "change data of Maxwell or Canal", operation="type", changed_at="ts"
    ),
    ("table", "op_type", "op_ts"): TopicKind("change data of GoldenGate", operation="op_type", changed_at="op_ts"),
}


def find_change_format(documents: Sequence[dict[str, Any]]) -> TopicKind | None:
    """Return the format of change data that most records have, if any. In an envelope, its paths are below the payload."""
    contents = list(map(without_envelope, documents))
    for names, kind in _CHANGE_FORMATS.items():
        if 2 * sum(isinstance(content, dict) and content.keys() >= set(names) for content in contents) > len(contents):
            return kind
    return None
