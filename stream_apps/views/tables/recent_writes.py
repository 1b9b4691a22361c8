"""Recognises retries in a changing table without a version, where a retry would undo the later records of its key.

Each row remembers its last records that had a retry id. Unlike an index of all retry ids, this does not grow with the updates.
All functions are pure.
"""

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TIMESTAMPS
from fluvial.base.formats.columnar.records import Mask
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, SCOPE
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.storage.hashing import hash_contents
from fluvial.stream_apps.views.tables.sender_columns import APPEND_TIME, RETRY_ID

# A BLOB with an entry for each remembered record, the newest last. Null if there are none.
RECENT_WRITES = "__recent_writes"
MAX_WRITES = 16
# An entry has a hash of the retry id and the values, and the broker's time.
_HASH_BYTES = 8
_ENTRY_BYTES = 16


def drop_retries(table: SqlTable, stored: pa.Table, records: pa.Table) -> tuple[Mask, list[bytes | None]]:
    """Return a mask of the records that are not retries, and the `RECENT_WRITES` of the record's row after each record.

    A rebuild reads records again that the rows already remember. Such a record has the same broker time as its entry, so it is
    not a retry, and is applied again like the records around it.
    """
    writes_by_key = dict(zip(_list_keys(stored), stored[RECENT_WRITES].to_pylist(), strict=True))
    is_new = np.ones(len(records), np.bool_)
    column = []
    for number, (key, entry) in enumerate(zip(_list_keys(records), _list_entries(table, records), strict=True)):
        writes = writes_by_key.get(key) or b""
        if entry is not None:
            if (start := writes.find(entry[:_HASH_BYTES])) < 0:
                writes = writes_by_key[key] = (writes + entry)[-MAX_WRITES * _ENTRY_BYTES :]
            else:
                is_new[number] = writes.startswith(entry, start)
        column.append(writes or None)
    return is_new, column


def _list_keys(rows: pa.Table) -> list[tuple[int, int]]:
    return list(zip(numbers_of(rows, SCOPE).tolist(), numbers_of(rows, ID).tolist(), strict=True))


def _list_entries(table: SqlTable, records: pa.Table) -> list[bytes | None]:
    if RETRY_ID not in records.schema.names:
        return [None] * len(records)
    # Two devices with copies of one buffer have equal ids. Times are not hashed: they may be the time of receipt.
    hashes = hash_contents(
        records, [RETRY_ID, *(column.name for column in table.columns if column.type not in TIMESTAMPS)]
    )
    entries = np.column_stack([hashes, numbers_of(records, APPEND_TIME)]).astype(">i8").view(f"V{_ENTRY_BYTES}")
    has_id = records[RETRY_ID].is_valid().to_pylist()
    return [entry if is_used else None for entry, is_used in zip(entries.ravel().tolist(), has_id, strict=True)]
