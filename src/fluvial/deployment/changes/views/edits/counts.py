"""Counts the rows and values that an edit of a table's declaration removes or alters, so that `fluvial plan` can warn of them.

The functions block, because they read all stored rows.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.columnar.records import I64
from fluvial.deployment.changes.views.edits.conversion import RowConversion, has_always_stored
from fluvial.deployment.changes.views.edits.declarations import TableEdit
from fluvial.stream_apps.declare.sql.renames import format_rename, guess_renames
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.tables.stored import StoredTable


@dataclass(slots=True)
class EditCounts:
    """What an edit does to the rows of a table.

    Attributes:
        rows: the number of rows before the edit.
        invalid_rows: the rows that are removed, counted by the first rule that they break.
        altered_values: the values that a new type changes in the remaining rows, by column.
        dropped_values: the non-null values of dropped columns, by column.
        displaced_rows: the valid rows that are removed or replaced, because other records count as repetitions, versions or
            deletions than before.
        new_rows: the rows that the table only has afterwards, including replacements.
    """

    rows: int = 0
    invalid_rows: Counter[str] = field(default_factory=Counter)
    altered_values: Counter[str] = field(default_factory=Counter)
    dropped_values: Counter[str] = field(default_factory=Counter)
    displaced_rows: int = 0
    new_rows: int = 0

    @property
    def changes_rows(self) -> bool:
        """Whether the table's files must be written again. A dropped column can stay in them."""
        return bool(self.invalid_rows or self.altered_values or self.displaced_rows)

    def describe_losses(self, edit: TableEdit) -> Iterator[str]:
        """Yield a line for each kind of loss."""
        all_rows = f"of its {count_of(self.rows, 'stored row')}"
        for rule, count in self.invalid_rows.items():
            yield f"{count:,} {all_rows}, for breaking {rule}"
        if self.displaced_rows:
            yield f"{self.displaced_rows:,} {all_rows}: other records replace or delete them, or they become repetitions"
        for name, count in self.altered_values.items():
            yield f"the exact value of {name} in {count:,} {all_rows}, which the new type alters"
        dropped_types = {column.name: column.type for column in edit.dropped_columns}
        new_names = guess_renames(dropped_types, {column.name: column.type for column in edit.added_columns})
        for column in edit.dropped_columns:
            if count := self.dropped_values[column.name]:
                loss = f"the values of column {column.name} in {count:,} {all_rows}"
                if new_name := new_names.get(column.name):
                    option = format_rename(new_name, [name for name in column.names if name != new_name])
                    loss += f". If it is renamed, keep them with the table's option {option}"
                yield loss


def count_conversion(edit: TableEdit, partitions: Sequence[StoredTable], target: StoredTable) -> EditCounts:
    """Count what converting each row does, without the effects of rows on each other. ``target`` has the new declaration."""
    counts = EditCounts()
    for partition in partitions:
        conversion = RowConversion.between(partition, target, edit.cleared_names)
        for rows in partition.scan():
            converted = conversion.convert(rows)
            counts.rows += len(rows)
            is_valid = np.ones(len(rows), np.bool_)
            # Adding counters leaves out the zeros.
            for rule, is_violated in converted.violations.items():
                counts.invalid_rows += Counter({rule: int((is_violated & is_valid).sum())})
                is_valid &= ~is_violated
            for name, is_altered in converted.alterations.items():
                counts.altered_values += Counter({name: int((is_altered & is_valid).sum())})
            for column in edit.dropped_columns:
                if column.name in rows.schema.names:
                    counts.dropped_values += Counter({column.name: len(rows) - rows[column.name].null_count})
    return counts


def count_differences(edit: TableEdit, before: Sequence[StoredTable], after: Sequence[StoredTable]) -> tuple[int, int]:
    """Return how many valid rows of the partitions ``before`` a rebuild are missing ``after`` it, and how many rows are new.

    Rows are compared by hashes of their values, because their ids and partitions may change.
    """
    # The log may fill in the other columns, which loses nothing.
    columns = [new.name for _, new in edit.column_pairs if all(has_always_stored(table, new) for table in before)]
    conversions = ((table, RowConversion.between(table, after[0], edit.cleared_names)) for table in before)
    converted = (conversion.select_valid(rows) for table, conversion in conversions for rows in table.scan())
    expected = _hash_parts(converted, columns)
    actual = _hash_parts((rows for table in after for rows in table.scan()), columns)
    hashes, expected_counts = np.unique(expected, return_counts=True)
    actual_counts = actual.searchsorted(hashes, "right") - actual.searchsorted(hashes, "left")
    common_rows = int(np.minimum(expected_counts, actual_counts).sum())
    return len(expected) - common_rows, len(actual) - common_rows


def _hash_parts(parts: Iterable[pa.Table], columns: Sequence[str]) -> I64:
    hashes = np.concatenate([np.zeros(0, np.int64), *(fingerprint_rows(rows, columns) for rows in parts)])
    hashes.sort()
    return hashes
