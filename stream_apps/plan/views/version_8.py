"""Plans a view again from its SQL, with the decisions and the rules of version 8.

The builder's decisions depend on `Builder.is_optimizing`. The rules are `versions.VERSION_8_RULES`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.declare.sql.plan_cache import load_or_compute
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.clock_checks import ClockError
from fluvial.stream_apps.plan.views.digests import digest_nodes
from fluvial.stream_apps.plan.views.nodes import Map, Node, Recompute, freezes_matches
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.planner import replan_view, start_planner
from fluvial.stream_apps.plan.views.rules.local_exchanges import is_further_exchange
from fluvial.stream_apps.plan.views.rules.stable_ids import list_identifying_columns
from fluvial.stream_apps.plan.views.syntax import PlanTooLargeError
from fluvial.stream_apps.plan.views.traversal import list_nodes
from fluvial.stream_apps.plan.views.versions import NEWEST_VERSION, finish_compact_plan, finish_regular_plan
from fluvial.stream_apps.plan.views.view_scans import rename_outputs


@dataclass(frozen=True)
class _Plans:
    """The new nodes of a view, and the columns of all its versions. A plan that has not changed has no nodes."""

    nodes: tuple[Node, ...]
    compact_nodes: tuple[Node, ...]
    types: Mapping[str, str]
    labels: Mapping[str, str]
    combined_totals: frozenset[str]


def add_version_8(view: PlannedView, tables: Sequence[SqlTable], scanned: Mapping[str, PlannedView]) -> PlannedView:
    """Return a view of version 6 or 7 with the next plan, if that is another one.

    ``scanned`` has the newest plans of the views that it scans.
    """
    if not _may_improve(view) and all(other.version < 8 for other in scanned.values()):
        return _add_ids_by_key(view)
    plans = _load_or_plan(view, tables, scanned)
    if not plans.nodes and not plans.compact_nodes:
        return _add_ids_by_key(view)
    view = replace(view, types=plans.types, labels=plans.labels, combined_totals=plans.combined_totals)
    return view.with_plans(NEWEST_VERSION, plans.nodes or view.nodes, plans.compact_nodes or view.compact_nodes)


def _add_ids_by_key(view: PlannedView) -> PlannedView:
    """Return a view with its present nodes in version 8, if only that gives it an `id_key`."""
    newer = view.with_plans(NEWEST_VERSION, view.nodes, view.compact_nodes)
    return newer if (newer.id_key, newer.compact.id_key) != (view.id_key, view.compact.id_key) else view


def _may_improve(view: PlannedView) -> bool:
    """Return whether version 8 may change a view's own nodes. Most views need not be planned again."""
    # The order of its joins decides which matches are frozen, and which columns are kept.
    if view.declared.on_expiry or any(map(freezes_matches, view.nodes)):
        return False
    if any(map(is_further_exchange, view.nodes)):
        return True
    stateful = (node for node in view.nodes if isinstance(node, Recompute))
    return any(len(node.inputs) > 1 or list_identifying_columns(node) for node in stateful)


def _load_or_plan(view: PlannedView, tables: Sequence[SqlTable], scanned: Mapping[str, PlannedView]) -> _Plans:
    plan = partial(_plan_both, view, tables, scanned)
    if view.declared.functions:  # their code is not among the inputs
        return plan()
    scanned_plans = [version for other in scanned.values() for version in (other, other.compact)]
    digests = [version.plan_digest for version in (view, view.compact, *scanned_plans)]
    inputs = (view.declared, tables, view.upstream, view.variant, view.types, digests)
    return load_or_compute(plan, inputs, scanned_plans)


def _plan_both(view: PlannedView, tables: Sequence[SqlTable], scanned: Mapping[str, PlannedView]) -> _Plans:
    builder = Builder()
    builder.types = dict(view.types)
    builder.labels = dict(view.labels)
    builder.combined_totals = set(view.combined_totals)
    builder.faults = set(view.faults)  # some are only found after the decision that must avoid them
    builder.variant = view.variant
    builder.on_expiry = view.declared.on_expiry
    builder.is_correcting = True
    builder.is_optimizing = _may_improve(view)
    nodes = _plan_nodes(builder, view, tables, scanned, finish_regular_plan)
    compact_nodes: tuple[Node, ...] = ()
    if view.compact_nodes:
        builder.is_compacting = view.declared.on_expiry is None
        compact_scanned = {name: other.compact for name, other in scanned.items()}
        compact_nodes = _plan_nodes(builder, view.compact, tables, compact_scanned, finish_compact_plan)
    return _Plans(nodes, compact_nodes, builder.types, builder.labels, frozenset(builder.combined_totals))


def _plan_nodes(
    builder: Builder,
    view: PlannedView,
    tables: Sequence[SqlTable],
    scanned: Mapping[str, PlannedView],
    finish_plan: Callable[[Builder, PlannedView], tuple[Node, ...]],
) -> tuple[Node, ...]:
    """Return new nodes for a view; none if they are like its present ones, or cannot replace these."""
    try:
        replanned = replan_view(start_planner(builder, tables), view, scanned)
    except ClockError, NotDivisibleError, PlanTooLargeError:
        return ()
    if replanned is None or _count_fallbacks(replanned) > _count_fallbacks(view):
        return ()
    replanned = replace(replanned, nodes=finish_plan(builder, replanned))
    if replanned.topics != view.topics or _digest_steps(builder, replanned) == _digest_steps(builder, view):
        return ()
    return replanned.nodes


def _count_fallbacks(view: PlannedView) -> int:
    return sum(isinstance(node, Recompute) and node.fallback is not None for node in view.nodes)


def _digest_steps(builder: Builder, view: PlannedView) -> str:
    """Return a digest that ignores the steps which give a further plan the outputs of the first one."""
    outputs = (*view.outputs, *view.alert_columns, *view.place_columns)
    sources = {f"output{number}": column for number, column in enumerate(outputs)}
    last = view.nodes[-1]
    while isinstance(last, Map) and not last.where and set(last.computed.values()) <= set(last.inputs[0].columns):
        sources = {output: last.computed.get(column, column) for output, column in sources.items()}
        last = last.inputs[0]
    return digest_nodes(list_nodes(rename_outputs(last, sources)), builder.types)
