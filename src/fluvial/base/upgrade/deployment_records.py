"""Converts the deployment records of releases up to 0.6, which have the versions 1 to 8.

Those releases wrote the lowest version that could hold a record, and left out or moved aside what an older reader would have
rejected. So the eight versions only differ in which attributes they may have, and one conversion serves them all.
"""

from collections.abc import Mapping
from typing import Any

from fluvial.base.formats.versions import FORMAT_FIELD

_LAST_SPARSE_VERSION = 8
# These attributes of rebuilds were stored beside them, by the name of the rebuild.
_OUTER_ATTRIBUTES = ("losses", "dropped_before_ms", "former_tasks")
# Each rebuild had the attributes of a pipeline's rebuild. Tables use two of them.
_PIPELINE_ATTRIBUTES = (
    *("topic", "first_offsets", "end_offsets", "right", "horizon"),
    *("deletes_from", "keeps_below", "lost_log", "rules", "combines_partitions"),
)
# A view that has taken the name of a pipeline has one of these.
_VIEW_ATTRIBUTES = ("tables", "frozen_rows", "has_restored_rows", "snapshot", "kept_generation", *_OUTER_ATTRIBUTES)


def upgrade_deployment(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a parsed record in the newest form. Attributes that it lacks have their defaults."""
    if document.get(FORMAT_FIELD, 1) > _LAST_SPARSE_VERSION:
        return document
    rebuilds = {}
    for name, rebuild in document["rebuilds"].items():
        outer_values = {one: document[one][name] for one in _OUTER_ATTRIBUTES if name in document.get(one, ())}
        rebuilds[name] = _upgrade_rebuild(rebuild | outer_values)
    return {**document, "rebuilds": rebuilds}


def _upgrade_rebuild(rebuild: dict[str, Any]) -> dict[str, Any]:
    upgraded = rebuild | {"inputs": rebuild.get("tables", ())}
    if rebuild["status"] == "archive":  # a second phase of waiting, in which the command read an archive
        upgraded["status"] = "paused"
    if not any(map(rebuild.get, _VIEW_ATTRIBUTES)):
        upgraded["attributes"] = {name: rebuild[name] for name in _PIPELINE_ATTRIBUTES if rebuild.get(name)}
    return upgraded
