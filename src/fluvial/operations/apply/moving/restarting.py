"""Lets loaded views continue in new stages: on other logs, and possibly with other partitions or generations.

`fluvial apply` makes the seeds of such views in this way. The old stages must be settled. A new stage knows no offsets of the old
logs. So it keeps its own receivers, queues, checksums and recipients, and only takes over the rest of the state, such as the rows
of nodes.
"""

from collections import defaultdict
from collections.abc import Iterable

from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.stage import PartitionStage

# The first words of the arrays of a runner that refer to its log.
_LOG_ARRAYS = frozenset(["part", "recipients", "epochs", "checksums", "input"])


def copy_views(stage: PartitionStage, settled: PartitionStage) -> None:
    """Give the views of a new stage the nodes and alerts of the same partition. No file is read."""
    predecessors = {view.name: view for view in settled.operators_of(ViewOperator)}
    for view in stage.operators_of(ViewOperator):
        for runner, old in zip(view.runners, predecessors[view.name].runners, strict=True):
            of_log = {name: array for name, array in runner.state().items() if _refers_to_log(name)}
            digests = _match_digests(old.view, runner.view)
            of_rows = {
                ".".join(digests.get(word, word) for word in name.split(".")): array
                for name, array in old.state().items()
                if not _refers_to_log(name)
            }
            runner.restore(arrays_of(of_log | of_rows))


def _match_digests(old: PlannedView, view: PlannedView) -> dict[str, str]:
    """Return the new digest of each frozen state, which is part of the names of its arrays. A rename changes it."""
    pairs = zip(list_first_stateful_nodes(old), list_first_stateful_nodes(view), strict=True)
    return {before.digest: after.digest for before, after in pairs}


def _refers_to_log(array_name: str) -> bool:
    return array_name.partition(".")[0] in _LOG_ARRAYS


def restart_stage(stage: PartitionStage, settled: Iterable[PartitionStage]) -> None:
    """Finish a new stage whose table, nodes and alerts have their rows.

    ``settled`` has the old stages of all partitions of the same table or shuffle topic. The new stage gets the horizons of the
    first of these.
    """
    predecessors = defaultdict[str, list[ViewOperator]](list)
    for old in settled:
        for view in old.operators_of(ViewOperator):
            predecessors[view.name].append(view)
    for view in stage.operators_of(ViewOperator):
        for table in stage.operators_of(TableOperator):
            view.share(table)
        view.continue_after(predecessors[view.name])
    stage.join_views()
