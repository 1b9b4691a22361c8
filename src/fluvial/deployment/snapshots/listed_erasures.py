"""Remembers erasures for good, so that an import of an archive can repeat them.

An archive that `fluvial erase` was not given keeps the erased ids, and may end before the erasure's marks in the log. Kafka
deletes these marks in time. So each erasure is also added to "the list", the compacted topic that names all erased records, with
salted hashes of the ids. All functions block, and raise a `TransportError` if Kafka fails.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from fluvial.base.transport.erased import ERASED_TOPIC, erased_list
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.views.messages.marks import ErasureMark

_ENTRY = "table_ids"


@dataclass(frozen=True, slots=True)
class ListedErasure:
    """An erasure of the records that Kafka has received until ``time_ms``. ``mark`` has their column and the hashes of the ids.

    ``column_names`` are all names that the column of the mark has had.
    """

    mark: ErasureMark
    column_names: Sequence[str]
    time_ms: int


def store_listed_erasure(kafka: KafkaSettings, erasure: ListedErasure) -> None:
    """Add an erasure to the list."""
    fields = {
        "mark": json.loads(erasure.mark.to_json()),
        "column_names": list(erasure.column_names),
        "time_ms": erasure.time_ms,
    }
    # Other readers of the list skip an entry without the id of a topic.
    entry = {"topic": kafka.topic(ERASED_TOPIC), "topic_id": None, _ENTRY: fields}
    erased_list(kafka).write({f"{_ENTRY}#{erasure.mark.salt}": entry})


def read_listed_erasures(kafka: KafkaSettings) -> list[ListedErasure]:
    """Return the erasures of all tables."""
    entries = (entry[_ENTRY] for _, entry in erased_list(kafka).read_all() if _ENTRY in entry)
    return [
        ListedErasure(ErasureMark.from_json(json.dumps(one["mark"]).encode()), one["column_names"], one["time_ms"])
        for one in entries
    ]
