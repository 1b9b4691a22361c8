"""Fills in values that an update leaves out because they have not changed, as PostgreSQL does with large ones."""

from collections import defaultdict
from collections.abc import Collection

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.change_fields import UNCHANGED
from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.storage.changes import with_columns


def inherit_values(versions: pa.Table, old_rows: I64, new_rows: I64) -> pa.Table:
    """Return versions in which each new one has the unchanged values of the old one that it replaces.

    The replacements of a key are in order. −1 is no old version.
    """
    if not _has_unchanged_values(versions):
        return versions
    unchanged = versions[UNCHANGED].to_pylist()
    is_deletion = versions[TOMBSTONE].to_pylist()
    donors: dict[str, I64] = defaultdict(lambda: np.arange(len(versions)))
    for old_row, new_row in zip(old_rows.tolist(), new_rows.tolist(), strict=True):
        is_insert = old_row < 0 or (is_deletion[old_row] and not is_deletion[new_row])
        if unchanged[new_row] and not is_insert:
            for name in unchanged[new_row].split(","):
                donors[name][new_row] = donors[name][old_row]
    names = donors.keys() & versions.schema.names
    return with_columns(versions, {name: versions[name].take(donors[name]) for name in names})


def find_unknown_values(rows: pa.Table, columns: Collection[str]) -> Mask:
    """Return which rows had no value to inherit in one of some columns. A value that was left out is never null."""
    is_unknown = np.zeros(len(rows), np.bool_)
    if columns and _has_unchanged_values(rows):
        is_null = {name: rows[name].is_null().to_numpy() for name in columns}
        for row, names in enumerate(rows[UNCHANGED].to_pylist()):
            is_unknown[row] = any(is_null[name][row] for name in (names or "").split(",") if name in is_null)
    return is_unknown


def _has_unchanged_values(rows: pa.Table) -> bool:
    return UNCHANGED in rows.schema.names and rows[UNCHANGED].null_count < len(rows)
