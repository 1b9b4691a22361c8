"""Drops the stored rows of a node that no change can reach any more. That passes nothing on.

`NodeRunner.apply_cutoffs` calls this after events have expired. The planner's cutoffs say which rows of each store go.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.stream_apps.plan.views.expiry.cutoffs import Cutoff, NodeCutoffs
from fluvial.stream_apps.plan.views.nodes import POSITION, SCOPE, Access, Node, Reach
from fluvial.stream_apps.views.nodes.reach import find_needed
from fluvial.stream_apps.views.storage.age_layers import Expiry
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store


def expire_rows(node: Node, stores: Sequence[Store], cutoffs: NodeCutoffs) -> None:
    """Apply the cutoffs to the stores of a node that is not dirty."""
    limited = list(zip(stores, cutoffs.inputs, strict=False)) if node.stores_input else []
    if node.stores_output:
        limited.append((stores[-1], cutoffs.output))
    limited += [(store, one) for store in stores for one in cutoffs.frozen if one.column in store.schema.names]
    for store, cutoff in dict.fromkeys(limited):
        if cutoff is None:
            continue
        keeps_rows = cutoff.column == POSITION and (cutoff.kept_rows or cutoff.kept_gap)
        select = partial(_find_unreachable, store.fork(), cutoff) if keeps_rows else None
        store.drop_expired(Expiry.before(cutoff.column, cutoff.time, select))


def _find_unreachable(store: Store, cutoff: Cutoff, rows: pa.Table) -> Mask:
    """Return which rows before a cutoff no later row reads. A window such as ``lag`` still reads the last ones of each scope."""
    scopes, scope_of_row = np.unique(numbers_of(rows, SCOPE), return_inverse=True)
    needed = Regions.of_scopes(scopes, cutoff.time, cutoff.time)
    for count in cutoff.kept_rows:
        needed = find_needed(store, Access(before=Reach(rows=count)), needed)
    if cutoff.kept_gap:
        needed = find_needed(store, Access(before=Reach(gap=cutoff.kept_gap)), needed)
    return numbers_of(rows, POSITION) < needed.firsts[scope_of_row]
