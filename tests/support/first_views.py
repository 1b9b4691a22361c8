"""Let `fluvial infer` propose a table and a view for some records, as a file or as a topic, and run what it prints."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fluvial import Declaration
from fluvial.base.transport.messages import PlainRecord
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.inference.files.tables import infer_table
from fluvial.producers.inference.proposals import FirstView
from fluvial.producers.inference.statements import InferredTable
from fluvial.producers.inference.topics.tables import infer_topic_table
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from support.external import NOON_MS, source_records
from support.importing import open_source
from support.table_imports import write_records

Record = dict[str, Any]


@dataclass(frozen=True)
class Inferred:
    sql: str
    view: FirstView
    notes: str

    @property
    def table(self) -> SqlTable:
        """The table as it is read from the printed text."""
        [table] = Declaration.from_sql(self.sql).tables
        return table


def infer_file(path: Path, request: ImportRequest | None = None) -> Inferred:
    inferred = infer_table("events", [open_source(path)], request or ImportRequest())
    return Inferred(inferred.sql, inferred.view, "\n".join(inferred.notes))


def infer_as_file(folder: Path, records: Sequence[Record]) -> Inferred:
    return infer_file(write_records(folder, records))


def suggest_for_topic(records: Sequence[Record], time_zone: str | None = None) -> InferredTable:
    """Return the suggestion for a topic `events` whose records have no keys, and arrived within moments."""
    values = [json.dumps(record).encode() for record in records]
    batch = source_records([PlainRecord(offset, NOON_MS + offset, None, value) for offset, value in enumerate(values)])
    return infer_topic_table("events", "json", JsonFormat(), [batch], time_zone)


def infer_as_topic(_: Path, records: Sequence[Record]) -> Inferred:
    suggestion = suggest_for_topic(records)
    notes = "\n".join(suggestion.notes)
    return Inferred(suggestion.sql, suggestion.view, notes)
