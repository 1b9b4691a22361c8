"""State that several operators need, and a checkpoint has once: that of a `Step.source`.

The source and its reader may part after a restore, because one is left out or rebuilt. So the reader first gets the source's
arrays as its own, and gives them up again if the source continues from the same ones.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import with_prefix
from fluvial.stream_apps.worker.left_out import Components

# In a component: the name of the one whose state it shares.
SHARES = "shares"
# The prefix of the source's arrays among those of a reader.
SOURCE = "source"
# In a component that has the source's arrays as its own: the ``history`` that describes them.
SOURCE_HISTORY = "source_history"


def attach_sources(components: Components) -> Components:
    """Return components of which none depends on another. No array is copied."""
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
