"""Finds the records in some packs that a stored table has not had yet. That follows from its history and its log alone.

`runtime.table_updates` uses it to drop what routers have repeated. A "slot" identifies a record in a pack: it is the offset of
the pack, followed by the record's index there.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.formats.packs import Pack, PackedRecords
from fluvial.stream_apps.views.tables.stored import StoredTable

log = logging.getLogger(__name__)


def accept_packs(table: StoredTable, packed: PackedRecords, offsets: I64) -> I64:
    """Move the origin offsets of a table past the packs at some offsets, and return the slots of their new records."""
    slots = [np.zeros(0, np.int64)]
    for offset in offsets.tolist():
        pack = packed.packs[offset]
        if pack.generation == table.history.router_generation:
            slots.append((offset << SLOT_BITS) + np.flatnonzero(_accept_pack(table, pack, offset)))
    return np.concatenate(slots)


def pad_offsets(offsets: Sequence[int] | I64, partitions: int) -> I64:
    """Return the offsets, padded to at least ``partitions`` items. Added partitions begin at 0."""
    padded = np.zeros(max(len(offsets), partitions), np.int64)
    padded[: len(offsets)] = offsets
    return padded


def _accept_pack(table: StoredTable, pack: Pack, offset: int) -> Mask:
    history = table.history
    own_offsets = pad_offsets(history.origin_offsets or pack.first_offsets, len(pack.next_offsets))
    is_new: Mask = pack.entries["offset"] >= own_offsets[pack.entries["partition"]]
    if gap := int((pad_offsets(pack.first_offsets, len(own_offsets)) - own_offsets).clip(min=0).sum()):
        declared = table.declared
        place = f"{declared.task_topic}[{table.partition}]@{offset}"
        log.error(
            "table %s lacks records: %d offsets of %s are missing before %s", declared.name, gap, declared.topic, place
        )
        # Usually all tasks have this gap, and their counts are added up.
        history = history.with_missing(math.ceil(gap / declared.division.tasks))
    table.history = replace(
        history,
        origin_offsets=tuple(np.maximum(own_offsets, pad_offsets(pack.next_offsets, len(own_offsets))).tolist()),
        origin_id=history.origin_id or pack.origin_id,
        repeated_before=history.repeated_before if is_new.all() else offset + 1,
    )
    return is_new
