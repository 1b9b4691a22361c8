"""The state of views and pipelines that a worker does not run, as with ``--pipelines`` or older declarations.

Kafka may have deleted the records from which it was computed. So it passes unchanged from checkpoint to checkpoint, with its own
offset, until its owner returns or `fluvial apply` raises the owner's generation.
"""

import re
from collections.abc import Mapping
from typing import Any

from fluvial.stream_apps.declare.topics import JOIN_SUFFIX, REPARTITION_SUFFIX

Components = Mapping[str, Mapping[str, Any]]

IS_LEFT_OUT = "is_left_out"
# In the component of a view that its worker retries: the error.
PAUSED = "paused"
_PLANNED_TOPIC = re.compile(rf".*fluvial\.(\w+)(?:{re.escape(REPARTITION_SUFFIX)}|{re.escape(JOIN_SUFFIX)})")


def repetition_name(follower: str, head: str) -> str:
    """Return the name of the operator that computes the rows of ``head`` again, for a follower that is behind."""
    return f"{follower}:{head}"


def add_owners(components: Components) -> dict[str, dict[str, Any]]:
    """Return the components of a checkpoint, each with its ``owner``, and with the ``head`` whose rows it reads or repeats.

    Versions up to 0.3 store neither. There, they follow from the names, and from the order: a head precedes its followers.
    """
    completed = {}
    last_head = ""
    for name, component in components.items():
        kind, _, subject = name.partition(":")
        if kind == "alert" and subject:
            owner = head = last_head
        elif kind == "rekey" and subject:
            topic, _, repeated_head = subject.partition(":")
            planned = _PLANNED_TOPIC.fullmatch(topic)
            owner = planned[1] if planned else topic
            last_head = repeated_head or last_head
            # Copying rows needs no state, unlike copying events.
            head = last_head if repeated_head or not component.get("arrays") else name
        else:
            owner = head = last_head = name
        completed[name] = {"owner": owner, "head": head, **component}
    return completed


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
