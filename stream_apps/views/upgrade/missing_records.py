"""Estimates how many records are missing from the copy of a table that a view of release 0.3 has stored for itself.

A stored table records that number, but such a copy does not. So it is derived from the counts in the view's component: its part
of a checkpoint.
"""

from collections.abc import Mapping
from typing import Any

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.stream_apps.views.upgrade.private_copies import CopiedRows


def count_missing_records(
    view: str, component: Mapping[str, Any], rows: CopiedRows, deployment: DeploymentRecord, partition: int
) -> int:
    """Return how many records a view of 0.3 may have missed.

    Without `fluvial apply`, it began at the start of the log and did not record that. But it has counted its records.
    """
    table = rows.table
    unread_offsets = max(int(component["next_offset"] - component["records"]), 0)
    # The marker that ends each transaction of a copier has an offset too.
    start = max(unread_offsets - component["records"], 0) if table.source else unread_offsets
    if (first_event := rows.summary.first_offset) is not None and first_event >= 0:
        start = min(start, first_event)
    if view in deployment.rebuilds and component["generation"] == deployment.generation(view):
        for rebuilt in deployment.rebuilds[view].inputs:
            if rebuilt.topic == table.topic and partition < len(rebuilt.first_offsets):
                start = max(start, rebuilt.first_offsets[partition])
    return min(int(start + component["skipped"]), unread_offsets)
