"""Suspends and resumes views: replaces their running branches by snapshots, and restores running branches from snapshots.

The supervisor and its lanes call these functions. Views at the same offset "join", which means that they give up their own copies
of the state that they have in common.
"""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.worker.branch import Branch
from fluvial.stream_apps.worker.stage import PartitionStage


def suspend(stage: PartitionStage, branches: Sequence[Branch]) -> None:
    """Replace some branches of a stage by their snapshots."""
    if not stage.has_restored_copies:  # views that begin together must have joined before one leaves
        stage.join_views()
    stage.replace_branches(branches, stage.save(branches))


def resume(stage: PartitionStage, suspended: Sequence[Branch]) -> list[Branch]:
    """Undo `suspend`, and return the new branches."""
    branches = restore_suspended(stage, suspended)
    stage.replace_branches(suspended, branches)
    return branches


def restore_suspended(stage: PartitionStage, suspended: Sequence[Branch]) -> list[Branch]:
    """Return branches that continue some snapshots. Safe to call while the stage processes records."""
    states = {}
    for snapshot in suspended:
        branch = replace(snapshot, operator=stage.new_branch(snapshot.step).operator, saved=snapshot)
        branch.operator.erasures = snapshot.operator.erasures
        states[branch] = arrays_of(snapshot.operator.state())
    stage.codec.share_sources(states)
    for branch, arrays in states.items():
        branch.operator.restore(arrays)
    return list(states)


def skip_gap(stage: PartitionStage, lost: int, first: int) -> None:
    """Let a stage continue at offset ``first``, because Kafka has deleted the ``lost`` offsets before it.

    Suspended branches that need those records are resumed for the skip, and then suspended again.
    """
    resumed = resume(stage, [branch for branch in stage.branches_before(first) if branch.is_suspended])
    stage.skip(lost, first)
    stage.replace_branches(resumed, stage.save(resumed))
