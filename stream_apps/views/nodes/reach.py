"""Widens regions by a `Reach`, which says how far before or after its own position an output row reads the input.

If output rows read one row back, as ``lag`` does, and a scope has rows at 10, 20, 30 and 40, then a new row at 25 makes 25…30
dirty: the reach is mirrored. Recomputing that region reads 20…30.

The runners of `Recompute` nodes and joins use `find_affected` for the first step, and `find_needed` for the second. A region is
"dirty" if its output must be computed again.
"""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, UNLIMITED, Access, Reach, is_time
from fluvial.stream_apps.views.storage.changes import has_removals, keys_of, starts_of
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store

FORWARD = 1
BACKWARD = -1
# From this many changes on, looking for consecutive ones is worth a further search.
MANY_CHANGES = 1_000


def list_changed(store: Store, access: Access, changes: pa.Table) -> Regions:
    """Return regions that affect the same output as some sorted changes, which the store already has.

    In a backlog, the new rows of a scope mostly follow each other. If each reaches its neighbour, one region stands for all.
    """
    keys = keys_of(changes)
    if len(changes) < MANY_CHANGES or not (access.before.rows or access.after.rows) or has_removals(changes):
        return Regions.of_sorted(keys)
    scopes, positions, _ = keys
    first_rows = np.flatnonzero(starts_of(scopes))
    counts = np.diff(first_rows, append=len(changes))
    spans = Regions(scopes[first_rows], positions[first_rows], positions[first_rows + counts - 1])
    is_consecutive = store.count(spans) == counts
    scattered = Regions(scopes, positions, positions)[np.repeat(~is_consecutive, counts)]
    return spans[is_consecutive] | scattered


def find_affected(store: Store, access: Access, changed: Regions) -> Regions:
    """Return the positions of the output rows that read changed rows. The store already has the changes."""
    return _widen(store, changed, access.after, access.before)


def find_needed(store: Store, access: Access, dirty: Regions) -> Regions:
    """Return, for each region of output rows, the region of the input rows that they read."""
    if access.head:
        return Regions(
            dirty.scopes, dirty.firsts, _move(store, dirty.scopes, dirty.firsts - 1, Reach(rows=access.head), FORWARD)
        )
    return _widen(store, dirty, access.before, access.after)


def _widen(store: Store, regions: Regions, before: Reach, after: Reach) -> Regions:
    firsts = _move(store, regions.scopes, regions.firsts, before, BACKWARD)
    return Regions(regions.scopes, firsts, _move(store, regions.scopes, regions.lasts, after, FORWARD))


def _move(store: Store, scopes: I64, positions: I64, reach: Reach, direction: int) -> I64:
    """Return the position at which a reach ends."""
    ends = np.minimum(direction * positions + reach.distance, LAST)
    unsettled = np.flatnonzero(ends < LAST) if reach.rows or reach.gap else np.zeros(0, np.int64)
    # Stored changes may cancel each other, so it is not known beforehand how many must be read.
    changes = reach.rows or 16
    while len(unsettled):
        neighbours, is_settled = _find_neighbours(
            store, scopes[unsettled], positions[unsettled], reach, direction, changes
        )
        settled = unsettled[is_settled]
        ends[settled] = np.maximum(ends[settled], direction * neighbours[is_settled])
        unsettled = unsettled[~is_settled]
        changes *= 4
    return direction * ends


def _find_neighbours(
    store: Store, scopes: I64, positions: I64, reach: Reach, direction: int, changes: int
) -> tuple[I64, Mask]:
    """Return where a reach by rows or by a gap ends, and whether reading ``changes`` stored changes was enough to tell."""
    limits = np.full(len(scopes), direction * LAST)
    beyond = Regions(scopes, positions + 1, limits) if direction == FORWARD else Regions(scopes, limits, positions - 1)
    beyond = store.shorten(beyond, changes, direction)
    is_complete = (beyond.lasts if direction == FORWARD else beyond.firsts) == limits
    keys = keys_of(store.read(beyond.merged(), (SCOPE, POSITION, ID, SIGN)))
    begins, ends = beyond.locate(keys)
    counts = ends - begins
    # The rows in the direction of the search, and one more so that every index is valid.
    stored = np.append(keys[1][::direction], 0)
    nearest = begins if direction == FORWARD else len(keys[1]) - ends
    if reach.rows:
        has_enough = counts >= reach.rows
        return np.where(
            has_enough, stored[np.where(has_enough, nearest + reach.rows - 1, 0)], limits
        ), has_enough | is_complete
    gaps = np.append(np.flatnonzero(np.abs(np.diff(stored)) > reach.gap), len(stored))
    chained = np.minimum(gaps[np.searchsorted(gaps, nearest)] - nearest + 1, counts)
    chained[np.abs(stored[nearest] - positions) > reach.gap] = 0
    return np.where(chained > 0, stored[nearest + chained - 1], positions), (chained < counts) | is_complete


def is_near_in_time(access: Access, types: Mapping[str, str]) -> bool:
    """Return whether reads have a known range of times."""
    is_bounded = all(
        reach.distance < UNLIMITED and not reach.rows and not reach.gap for reach in (access.before, access.after)
    )
    return is_bounded and access.position is not None and is_time(types[access.position])
