"""Decides how the new rows of an edited view replace its old ones: in which generation, and whether they overwrite them.

If the view keeps its generation, `fluvial apply` only publishes the rows that differ. Their versions then begin at a "version
base", which lies above every offset that the previous version of the view can still reach. If new rows do not overwrite the old
ones, the Cassandra table has both for a while, and readers must be blocked.
"""

from collections.abc import Mapping, Sequence

import pyarrow.compute as pc

from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.results.layout import PARTITION
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import KeptGeneration
from fluvial.deployment.changes.deployed import Deployed, StoredOperator
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.removals import list_components
from fluvial.settings import Settings
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import ID_KEY

# The previous version may read this many further records in a partition before it ends.
MAX_FURTHER_RECORDS = 1 << 32
# Offsets and resizes keep the other half of the versions in a generation.
MAX_VERSION_BASE = MAX_OFFSET // 2


def plan_kept_generation(
    settings: Settings, deployed: Deployed, view: str, *, restarts_workers: bool
) -> KeptGeneration | None:
    """Return the row versions with which an edited view can publish only its differences, in the generation that it has.

    Its table must be intact and keep its layout. The result is None if all rows must be published in a new generation.
    Blocking.
    """
    deployment = deployed.deployment
    states = deployed.current(view)
    has_workers = bool(KafkaAdmin.connect(settings.kafka).describe_group(settings.worker.group).members)
    # A worker that has left the group might still publish what follows from unread records.
    can_end_in_order = not restarts_workers if has_workers else _have_read_all(states, deployed)
    if not can_end_in_order:
        return None
    end_offsets = [end for state in states for end in deployed.log(state.topic).end_offsets]
    last_offset = max([0, *end_offsets, *(state.next_offset for state in states)]) + MAX_FURTHER_RECORDS
    version_base = deployment.version_base(view) + last_offset
    if version_base + deployment.division.version_base > MAX_VERSION_BASE:
        return None
    return KeptGeneration(deployment.row_raised_by(view), version_base, has_former_ended=not has_workers)


def _have_read_all(states: Sequence[StoredOperator], deployed: Deployed) -> bool:
    read_offsets = {(state.topic, state.partition): state.next_offset for state in states}
    logs = {state.topic: deployed.log(state.topic) for state in states}
    return all(
        log.end_offsets
        and all(read_offsets.get((topic, number), 0) == end for number, end in enumerate(log.end_offsets))
        for topic, log in logs.items()
    )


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
    """Return whether the rows keep their value of `PARTITION`, which is in the primary key too.

    That value is 0, unless the rows are computed in the partitions of their table.
    """
    has_several = any(place.partition for place in deployed.manifests if place.topic in view.table_topics.values())
    gets_numbers = view.publishes_partitions and has_several and not view.division.is_routed
    sample = next(rows.scan_view(view.name), None)
    return sample is None or gets_numbers == bool(pc.max(sample[PARTITION]).as_py())
