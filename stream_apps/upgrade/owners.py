"""Completes the components of checkpoints up to 0.3, which do not say whose state they are."""

import re
from collections.abc import Mapping
from typing import Any

_PLANNED_TOPIC = re.compile(r".*fluvial\.(\w+)\.(?:repartition|join)")


def add_owners(components: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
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
