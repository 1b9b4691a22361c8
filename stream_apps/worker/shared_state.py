"""Restores state that several operators need, but that a checkpoint stores only once: that of a table which views read.

The component of a view (here, the "reader") may just name that of its table (the "source"). But the two may go separate ways
after a restore, because one is left out or rebuilt. So the reader first gets the source's arrays as its own, and gives them up
again if the source continues from equal ones.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import with_prefix
from fluvial.stream_apps.worker.left_out import Components

# A key in a reader's component. The value is the name of the source whose state it shares.
SHARES = "shares"
# The prefix of the source's arrays among those of a reader.
SOURCE = "source"
# A key in a component that has the source's arrays as its own. The value is the ``history`` of the source's component.
SOURCE_HISTORY = "source_history"


def attach_sources(components: Components) -> Components:
    """Return the components, with the arrays of each source added to its readers, so that none depends on another.

    The arrays are referenced, not copied.
    """
    independent = {name: dict(component) for name, component in components.items()}
    for component in independent.values():
        if source := component.pop(SHARES, None):
            component["arrays"] = {**component["arrays"], **with_prefix(SOURCE, components[source]["arrays"])}
            component[SOURCE_HISTORY] = components[source].get("history")
    return independent


def are_equal(arrays: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether two states have the same files and arrays. No file is read."""
    return arrays.keys() == other.keys() and all(
        array is other[name] or np.array_equal(array, other[name]) for name, array in arrays.items()
    )
