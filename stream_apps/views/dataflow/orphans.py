"""Removes the orphans of an erased id from one node that is not dirty.

`Dataflow` calls this at the node's turn in an erasure. `fluvial.stream_apps.plan.views.expiry.orphans` decides how each node
removes them.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.expiry.bounds import Bounds
from fluvial.stream_apps.plan.views.expiry.orphans import RemoveInput, ResetGroups
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, Access
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext
from fluvial.stream_apps.views.storage.changes import (
    REMOVED,
    chain_changes,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of


def remove_orphans(
    runner: NodeRunner,
    removal: RemoveInput | ResetGroups,
    mark: ErasureMark,
    remaining_rows: Inputs,
    context: RefreshContext,
) -> pa.Table | None:
    """Return the changes of the output. ``remaining_rows`` has the rows with the id that each input still has."""
    if isinstance(removal, ResetGroups):
        has_id = partial(mark.find_rows, columns=removal.id_columns)
        outputs = [runner.remove_groups(has_id)]
        inputs = [None if rows is None else take_rows(rows, has_id(rows)) for rows in remaining_rows]
    else:
        outputs = []
        inputs = [_find_orphans(runner, removal, side, mark, rows) for side, rows in enumerate(remaining_rows)]
    outputs += _apply_completely(runner, inputs, context)
    return drop_unchanged(chain_changes(outputs)) if outputs else None


def _find_orphans(
    runner: NodeRunner, removal: RemoveInput, side: int, mark: ErasureMark, remaining_rows: pa.Table | None
) -> pa.Table | None:
    """Return the removals of the orphans in the store of one input, or None if that store has no column with the id."""
    store = runner.stores[side]
    if not (columns := removal.id_columns[side] & set(store.schema.names)):
        return None
    portions = (take_rows(rows, mark.find_rows(rows, columns)) for rows in store.scan())
    stored = pa.concat_tables([store.empty, *portions]).combine_chunks()
    # A top N keeps copies of its first rows beyond the last position.
    is_orphan = numbers_of(stored, POSITION) <= LAST
    if remaining_rows is not None:
        is_orphan &= ~np.isin(numbers_of(stored, ID), numbers_of(remaining_rows, ID))
    return with_sign(take_rows(stored, is_orphan).drop_columns([SCOPE, POSITION]), REMOVED)


def _apply_completely(runner: NodeRunner, inputs: Inputs, context: RefreshContext) -> Sequence[pa.Table]:
    inputs = [changes if changes is not None and len(changes) else None for changes in inputs]
    outputs = []
    while any(changes is not None for changes in inputs) or runner.status.is_dirty:
        outputs.append(runner.refresh(inputs, context))
        inputs = [None] * len(inputs)
    return [changes for changes in outputs if changes is not None]


def drop_before_frontier(changes: pa.Table, frontier: Bounds) -> pa.Table:
    """Return the changes that later nodes can take. They may have dropped the other rows, or else have them as orphans."""
    for column, time in frontier.items():
        if column in changes.schema.names:
            changes = take_rows(changes, positions_of(changes, Access(position=column)) >= time)
    return changes
