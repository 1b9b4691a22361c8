"""Finds and counts the rows of an external table that may differ from the source. All functions are pure.

`ChangingTable` stores a doubt with its row, so the doubt ends when a later record settles it. It never influences which rows
views see.
"""

from collections import Counter
from collections.abc import Collection

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.change_fields import CHANGE_TABLE, DOUBT, Doubt
from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, SCOPE, SIGN
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.tables.unchanged_values import find_unknown_values


def count_doubts(changes: pa.Table, columns: Collection[str]) -> Counter[str]:
    """Return by how much some changes of a store alter the number of rows with each doubt."""
    counts: Counter[str] = Counter()
    if DOUBT not in changes.schema.names:
        return counts
    signs = changes[SIGN].to_numpy()
    exists = ~changes[TOMBSTONE].fill_null(False).to_numpy()
    counts[Doubt.UNKNOWN_VALUE] = int(signs[exists & find_unknown_values(changes, columns)].sum())
    doubts = changes[DOUBT]
    for doubt, sign in zip(doubts.drop_null().to_pylist(), signs[doubts.is_valid().to_numpy()].tolist(), strict=True):
        counts[doubt] += sign
    return counts


def may_have_doubts(versions: pa.Table) -> bool:
    """Return whether `with_doubts` can have an effect."""
    has_source = DOUBT in versions.schema.names
    return has_source and any(versions[name].null_count < len(versions) for name in (DOUBT, CHANGE_TABLE))


def with_doubts(rows: pa.Table, versions: pa.Table, applied: I64) -> pa.Table:
    """Return the final rows of an ordinary changing table with their doubts.

    ``versions`` are the stored rows, followed by the records. ``applied`` are the indexes of the versions that were not ignored.
    """
    tables = versions[CHANGE_TABLE].to_pylist()
    own_doubts = versions[DOUBT].to_pylist()
    is_deletion = versions[TOMBSTONE].fill_null(False).to_pylist()
    is_applied = np.isin(np.arange(len(versions)), applied).tolist()
    current: dict[tuple[int, int], int] = {}
    doubts: dict[tuple[int, int], str | None] = {}
    for row, key in enumerate(_list_keys(versions)):
        previous = current.get(key, row)
        is_other_table = tables[row] and tables[previous] and tables[row] != tables[previous]
        if doubts.get(key) == Doubt.SHARED_KEY or (is_other_table and not is_deletion[previous]):
            doubts[key] = Doubt.SHARED_KEY
        elif is_applied[row]:
            doubts[key] = own_doubts[row]
        elif tables[row] is not None and is_deletion[row] != is_deletion[previous]:
            # Unlike other producers, a database sends the changes of a key in order.
            doubts[key] = Doubt.LOWER_VERSION
        if is_applied[row]:
            current[key] = row
    return with_columns(rows, {DOUBT: pa.array([doubts[key] for key in _list_keys(rows)], rows[DOUBT].type)})


def _list_keys(rows: pa.Table) -> list[tuple[int, int]]:
    return list(zip(rows[SCOPE].to_pylist(), rows[ID].to_pylist(), strict=True))
