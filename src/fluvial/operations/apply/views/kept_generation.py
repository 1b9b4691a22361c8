"""Decides whether the rows of an edited view stay in their generation, so that only the differences are published."""

from collections.abc import Sequence

from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import KeptGeneration
from fluvial.deployment.changes.deployed import Deployed, StoredOperator
from fluvial.settings import Settings

# The former version may read so many further records in a partition before it ends.
MAX_FURTHER_RECORDS = 1 << 32
# Offsets and resizes keep the other half of the versions in a generation.
MAX_VERSION_BASE = MAX_OFFSET // 2


def plan_kept_generation(
    settings: Settings, deployed: Deployed, view: str, *, restarts_workers: bool
) -> KeptGeneration | None:
    """Return the versions for the next edit of a view whose table is intact and keeps its layout. Blocking.

    Returns:
        None if all rows must be published in a new generation.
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
