"""Finds the frozen states of views in a worker's snapshot, and adds them to the stored form of their table.

Nothing can compute a frozen state again, so the table list, which outlives checkpoints, has it too. Frozen states are identified
by the digest of their node. `fluvial apply` also uses this module to find the states with which rebuilt views can begin.
"""

from collections.abc import Mapping
from typing import Any

from fluvial.stream_apps.checkpoints.snapshots import part_of, with_prefix

# Keys of a component with frozen states: their horizon, and the time from which each state is complete, by digest.
FROZEN_AT = "frozen_at"
FROZEN_NODES = "frozen_steps"
# The digests of the states that began after events had expired, and in which no time tells the complete rows from the others.
LATE_NODES = "late_steps"
# By digest: a JSON description (`FrozenContents`) of what the state holds. Missing if only an equal node can use the state.
FROZEN_CONTENTS = "frozen_contents"
# By digest, if some values of that description lack events: for each value, the time before which it lacks them, or 0.
FROZEN_LACKS = "frozen_lacks"
# The arrays of a frozen state from which the values above are derived. Only `COMPLETE_FROM` exists in every state.
COMPLETE_FROM = "complete_from"
BEGAN_LATE = "began_late"
CONTENTS = "contents"
LACKING_BEFORE = "lacking_before"
# The part that precedes the digest in the names of a frozen state's arrays.
FROZEN = "frozen"
# In a table list: the views whose frozen states it lacks, because they are at another horizon.
UNLISTED_VIEWS = "unlisted_views"

Component = Mapping[str, Any]


def select_frozen_state(arrays: Mapping[str, Any], digest: str) -> dict[str, Any]:
    """Return the frozen state of a node from the arrays of a component, whichever of its parts has it."""
    prefix = next(name.partition(digest)[0] for name in arrays if f".{digest}." in name)
    return part_of(prefix + digest, arrays)


def rank_completeness(complete_from: int | None) -> float:
    """Return a sort key by which the most complete state is the first."""
    return float("-inf") if complete_from is None else complete_from


def read_complete_from(state: Mapping[str, Any]) -> int | None:
    """Return the time before which a frozen state lacks rows or events, if there is one."""
    return next(map(int, state[COMPLETE_FROM]), None)


def _rank_state(state: Mapping[str, Any]) -> tuple[float, ...]:
    lacking_count = sum(map(bool, state.get(LACKING_BEFORE, ())))
    return BEGAN_LATE in state, rank_completeness(read_complete_from(state)), lacking_count


def summarize_frozen(horizon_ms: int, states: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the plain values by which a component describes its frozen states. ``states`` has their arrays, by digest."""
    return {
        FROZEN_AT: horizon_ms,
        FROZEN_NODES: {digest: read_complete_from(state) for digest, state in states.items()},
        LATE_NODES: [digest for digest, state in states.items() if BEGAN_LATE in state],
        FROZEN_CONTENTS: {
            digest: one[CONTENTS].tobytes().decode() for digest, one in states.items() if CONTENTS in one
        },
        FROZEN_LACKS: {digest: one[LACKING_BEFORE].tolist() for digest, one in states.items() if LACKING_BEFORE in one},
    }


def has_later_columns(component: Component) -> bool:
    """Return whether some columns of a view have begun after others, and lack the events that had expired by then."""
    return bool(component.get(FROZEN_LACKS)) or 0 < len(component.get(LATE_NODES, ())) < len(
        component.get(FROZEN_NODES, ())
    )


def with_frozen_states(table: Component, components: Mapping[str, Component]) -> Component:
    """Return the component of a table with one frozen state for each first stateful node in its snapshot. No array is copied."""
    holders = {name: component for name, component in components.items() if component.get(FROZEN_NODES)}
    if not holders:
        return table
    horizon_ms = table["history"].get("horizon_ms", 0)
    current = [holder for holder in holders.values() if holder[FROZEN_AT] == horizon_ms]
    # The newest has applied the most erasures.
    current.sort(key=lambda holder: -holder["next_offset"])
    arrays = {name: part for name, part in table["arrays"].items() if not name.startswith(f"{FROZEN}.")}
    states = {}
    for digest in sorted({digest for holder in current for digest in holder[FROZEN_NODES]}):
        copies = [select_frozen_state(holder["arrays"], digest) for holder in current if digest in holder[FROZEN_NODES]]
        states[digest] = min(copies, key=_rank_state)
        arrays |= with_prefix(f"{FROZEN}.{digest}", states[digest])
    unlisted_views = sorted(name for name, holder in holders.items() if holder[FROZEN_NODES].keys() - states.keys())
    return {**table, "arrays": arrays, **summarize_frozen(horizon_ms, states), UNLISTED_VIEWS: unlisted_views}
