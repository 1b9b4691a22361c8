"""Converts the manifests of earlier releases while they are loaded.

Up to version 6, each part of a state said which version it needed, and a manifest without such a part was a bare list. Release
0.3 had no "owners" of components (the views to which they belong), and other lists of files.
"""

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

from fluvial.base.formats.versions import FORMAT_FIELD

# The array in which a component of 0.3 lists its files. All of them are in Kafka.
KAFKA_DIRECTORY = ":segments"
# Releases 0.4 to 0.6 added this to the name of the topic, so that a worker of 0.3 stopped at their checkpoints.
_TABLES_NOTICE = " with stored tables: upgrade this worker"
_PLANNED_TOPIC = re.compile(r".*fluvial\.(\w+)\.(?:repartition|join)")
_LAST_VERSION_BY_PARTS = 6


def upgrade_manifest(document: Any) -> tuple[int, dict[str, Any], dict[str, Any]]:
    """Return the next offset, the values and the arrays of a parsed manifest, in the newest form."""
    is_bare = isinstance(document, list)
    next_offset, values, arrays = document if is_bare else document["manifest"]
    if is_bare or document[FORMAT_FIELD] <= _LAST_VERSION_BY_PARTS:
        values = upgrade_state(values)
        if "topic" in values:
            values["topic"] = values["topic"].removesuffix(_TABLES_NOTICE)
    return next_offset, values, arrays


def upgrade_state(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a checkpoint in the newest form, in which neither they nor their components have a version."""
    upgraded = _without_version(values)
    if "components" in values:
        upgraded["components"] = _add_owners(
            {name: _without_version(one) for name, one in values["components"].items()}
        )
    return upgraded


def _without_version(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name != FORMAT_FIELD}


def _add_owners(components: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the components of a checkpoint, each with its ``owner``, and with the ``head`` whose rows it reads or repeats.

    Releases up to 0.3 store neither. There, they follow from the names, and from the order: a head precedes its followers.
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


def pop_kafka_directory(arrays: dict[str, Any]) -> dict[str, tuple[str, int]]:
    """Remove a component's `KAFKA_DIRECTORY`, and return the name and the checksum of each file, by its part of the state."""
    if KAFKA_DIRECTORY not in arrays:
        return {}
    return {
        part: (name, checksum) for part, (name, checksum) in json.loads(arrays.pop(KAFKA_DIRECTORY).tobytes()).items()
    }


def list_file_links(owner: str, names: Iterable[str]) -> set[bytes]:
    """Return the keys of the links that 0.3 has written, but not listed: one for each file, with its name."""
    return {f"{owner}|@{name}".encode() for name in names}
