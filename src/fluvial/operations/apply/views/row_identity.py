"""Decides whether the new rows of an edited view overwrite its old ones, so that readers find each key once throughout."""

from collections.abc import Mapping

import pyarrow.compute as pc

from fluvial.base.results.layout import PARTITION
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.removals import list_components
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import ID_KEY


def overwrites_rows(view: PlannedView, old_names: Mapping[str, str], deployed: Deployed, rows: KeyspaceReader) -> bool:
    """Return whether a row that stays keeps its primary key, in a table that is not replaced. Blocking.

    ``old_names`` are those of the renamed columns, by their new ones.
    """
    if view.layout.placed_columns:  # a top N has each place once
        return True
    # A value in the primary key that is not part of the unique key can change with the edit.
    if view.id_key is None or not set(view.layout.identifying_columns) <= set(view.id_key):
        return False
    id_key = [old_names.get(name, name) for name in view.id_key]
    components = list_components(view.name, deployed)
    if not components or any(component.get(ID_KEY) != id_key for component in components):
        return False
    return _keeps_partition_numbers(view, deployed, rows)


def _keeps_partition_numbers(view: PlannedView, deployed: Deployed, rows: KeyspaceReader) -> bool:
    """`PARTITION` is in the primary key too. It is 0, unless the rows are computed in the partitions of their table."""
    has_several = any(place.partition for place in deployed.manifests if place.topic in view.table_topics.values())
    gets_numbers = view.publishes_partitions and has_several and not view.division.is_routed
    sample = next(rows.scan_view(view.name), None)
    return sample is None or gets_numbers == bool(pc.max(sample[PARTITION]).as_py())
