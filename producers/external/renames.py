"""Tells a renamed column of a database from one that was added or dropped.

A renamed column keeps its place. So each row is compared with the first row of its partition, which the copier stores
among the encodings. The result depends only on the partition's log, and an audit or a redrive repeats it.
"""

import json
from collections.abc import Sequence

from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.producers.external.fields import INVALID_FIELD, VALIDATE
from fluvial.producers.external.row_images import LAYOUT, Document, RowLayout


def find_renames(
    records: RecordColumns, rows: Sequence[int], documents: Sequence[Document], encodings: dict[str, str]
) -> list[RowError]:
    """Return an error for each document in which a declared column has a new name. ``rows`` are those of their records."""
    entry = f"$columns {records.partition}"
    errors = []
    for row, document in zip(rows, documents, strict=True):
        layout = document.get(LAYOUT)
        if not isinstance(layout, RowLayout):
            continue
        if entry not in encodings:
            encodings[entry] = json.dumps([int(records.offset[row]), layout.list_names()])
        if not layout.absent:
            continue
        first_offset, first_names = json.loads(encodings[entry])
        if records.offset[row] > first_offset and (message := _describe_rename(layout, first_names)):
            errors.append(RowError(row, VALIDATE, INVALID_FIELD, message))
    return errors


def _describe_rename(layout: RowLayout, first_names: Sequence[str]) -> str | None:
    for old_name, new_name in zip(first_names, layout.list_names(), strict=False):
        if old_name in layout.absent and new_name in layout.undeclared and new_name not in first_names:
            return (
                f"field {layout.prefix}{old_name} is not in the record, which has {new_name!a} in its place; "
                "declare aliases if the column was renamed, or defaults if it was dropped"
            )
    return None
