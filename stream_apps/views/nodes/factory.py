"""Chooses the runner of each node, when a `Dataflow` is created or a resize moves the state of a node."""

from collections.abc import Callable, Mapping

from fluvial.stream_apps.plan.views import nodes
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.nodes.accumulating import AccumulateRunner
from fluvial.stream_apps.views.nodes.backlog_sorting import BacklogSorter, FoldSorter, can_sort
from fluvial.stream_apps.views.nodes.clock_filtering import ClockFilterRunner
from fluvial.stream_apps.views.nodes.dynamic_filtering import DynamicFilterRunner
from fluvial.stream_apps.views.nodes.folding import WindowAggregateRunner
from fluvial.stream_apps.views.nodes.frozen_totals import FrozenTotalRunner
from fluvial.stream_apps.views.nodes.joining import DeltaJoinRunner
from fluvial.stream_apps.views.nodes.keeping import KeptEventsRunner
from fluvial.stream_apps.views.nodes.keyed_filtering import KeyedFilterRunner
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.map_queue import MapRunner
from fluvial.stream_apps.views.nodes.merging import MergeRunner
from fluvial.stream_apps.views.nodes.outer_joining import OuterJoinRunner
from fluvial.stream_apps.views.nodes.ranking import AppendOnlyTopNRunner
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.nodes.reducing import ReduceRunner
from fluvial.stream_apps.views.nodes.remembering import FunctionMapRunner
from fluvial.stream_apps.views.nodes.runner import NodeRunner
from fluvial.stream_apps.views.nodes.running import RunningWindowRunner
from fluvial.stream_apps.views.nodes.stateless import ExchangeRunner, ForwardRunner, ScanRunner, UnionRunner
from fluvial.stream_apps.views.nodes.top_n import TopNRunner
from fluvial.stream_apps.views.nodes.totals import TotalRunner
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.fold_input import open_fold_projection

_RUNNERS: Mapping[type[nodes.Node], Callable[..., NodeRunner]] = {
    nodes.Accumulate: AccumulateRunner,
    nodes.ClockFilter: ClockFilterRunner,
    nodes.DeltaJoin: DeltaJoinRunner,
    nodes.Distinct: AccumulateRunner,
    nodes.DynamicFilter: DynamicFilterRunner,
    nodes.Exchange: ExchangeRunner,
    nodes.Join: RecomputeRunner,
    nodes.KeptEvents: KeptEventsRunner,
    nodes.KeyedFilter: KeyedFilterRunner,
    nodes.Leaders: AppendOnlyTopNRunner,
    nodes.Map: MapRunner,
    nodes.Merge: MergeRunner,
    nodes.OuterJoin: OuterJoinRunner,
    nodes.Recompute: RecomputeRunner,
    nodes.Reduce: ReduceRunner,
    nodes.RunningWindow: RunningWindowRunner,
    nodes.Scan: ScanRunner,
    nodes.TopN: TopNRunner,
    nodes.Total: TotalRunner,
    nodes.Union: UnionRunner,
    nodes.ViewScan: ForwardRunner,
}


def open_runner(
    view: PlannedView,
    node: nodes.Node,
    workspace: Workspace,
    logical_partitions: NodeLogicalPartitions,
    *,
    is_append_only: bool,
) -> NodeRunner:
    """Return the runner of a node. With ``is_append_only``, it never gets a removal, and need not store results of functions."""
    if isinstance(node, nodes.Fold):
        projection = open_fold_projection(view, node)
        fold_runner = WindowAggregateRunner(node, view.types, workspace, logical_partitions, projection)
        return FoldSorter(fold_runner, projection) if can_sort(node, view.types) else fold_runner
    runner_class = _RUNNERS[type(node)]
    if isinstance(node, nodes.Scan) and view.fold_of(node.table):
        runner_class = ForwardRunner
    if isinstance(node, nodes.Map) and nodes.find_functions(node) and not is_append_only:
        runner_class = FunctionMapRunner
    if type(node) is nodes.Total and node.event_times:
        runner_class = FrozenTotalRunner
    runner = runner_class(node, view.types, workspace, logical_partitions)
    if not isinstance(node, nodes.Recompute) or isinstance(node, nodes.ClockFilter) or not can_sort(node, view.types):
        return runner
    return BacklogSorter(runner)
