"""The state of views and pipelines that a worker does not run, as with ``--only`` or for lack of Python code.

Kafka may have deleted the records from which it was computed. So it passes unchanged from checkpoint to checkpoint, with its own
offset, until its owner returns or `fluvial apply` raises the owner's generation.
"""

from collections.abc import Mapping
from typing import Any

Components = Mapping[str, Mapping[str, Any]]

IS_LEFT_OUT = "is_left_out"
# In the component of a view that its worker retries: the error.
PAUSED = "paused"


def repetition_name(follower: str, head: str) -> str:
    """Return the name of the operator that computes the rows of ``head`` again, for a follower that is behind."""
    return f"{follower}:{head}"


def select_left_out(components: Components, running_owners: Mapping[str, str]) -> Components:
    """Return the components to pass on. ``running_owners`` has the owner of each operator that the worker runs."""
    left_out = {}
    for name, component in components.items():
        head = component["head"]
        if component["owner"] in running_owners.values() or head not in components:
            continue
        left_out[name] = {**component, IS_LEFT_OUT: True}
        repetition = repetition_name(name, head)
        is_repetition = name.endswith(repetition_name("", head))
        if head in running_owners and not is_repetition and repetition not in components:
            # The head goes on. To catch up, its follower will need the head's state at the follower's offset.
            state_of_head = {key: components[head][key] for key in ("fingerprint", "arrays")}
            left_out[repetition] = left_out[name] | state_of_head
    return left_out
