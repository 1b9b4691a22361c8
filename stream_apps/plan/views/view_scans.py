"""Lets a view take the changes of the views that it reads, instead of including their queries.

readings → total by hour → total by day       becomes      ViewScan(hours) → total by day

With a `ViewScan` node, the work is done once for all readers. This module decides which views are scanned and creates that node.
It also renames the result columns of a plan, whose names are generated.
"""

from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.digests import digest_nodes
from fluvial.stream_apps.plan.views.lossy_types import is_lossy
from fluvial.stream_apps.plan.views.names import Field, Relation
from fluvial.stream_apps.plan.views.nodes import DeltaJoin, KeptEvents, Map, Node, Recompute, Scan, Traits, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.traversal import list_nodes


def can_be_scanned(view: PlannedView) -> bool:
    """Return whether other views can take the changes of a view."""
    return bool(view.tables) and not view.declared.alert


def is_worth_scanning(view: PlannedView) -> bool:
    """Return whether other views should take the changes of a view.

    A view that only filters or joins events is better included: a reader can then aggregate them without storing a copy.
    """
    if not can_be_scanned(view):
        return False
    if view.has_frozen_joins:  # a copy of its joins could freeze other matches
        return True
    has_events = any(isinstance(node, Scan) and not node.traits.is_changing for node in view.nodes)
    stateful = (node for node in view.nodes if isinstance(node, Recompute) and node.inputs)
    return any(not (has_events and type(node) in (DeltaJoin, KeptEvents)) for node in stateful)


def keeps_types(view: PlannedView) -> bool:
    """Return whether scanning a view gives the same types and values as including its query."""
    has_lossy_column = any(is_lossy(column.type) for column in view.columns)
    return not has_lossy_column and view.special_cases.isdisjoint((SpecialCase.LOSSY_TYPE, SpecialCase.UNTYPED_NULL))


def scan_view(builder: Builder, view: PlannedView) -> Relation:
    """Return a `ViewScan` node for a view, with the names of its columns."""
    declared = dict(zip(view.outputs, view.columns, strict=True))
    renamed = {output: builder.new_column(column.type, column.name) for output, column in declared.items()}
    if view.time is not None:
        builder.event_times.add(renamed[view.output_by_name[view.time]])
    scan = ViewScan(
        columns=tuple(renamed.values()),
        traits=_rename_traits(view.nodes[-1].traits, renamed),
        view=view,
        view_name=view.name,
        view_digest=view.plan_digest,
        fields={renamed[output]: column.name for output, column in declared.items()},
    )
    return Relation(scan, tuple(Field(name, renamed[output]) for name, output in view.output_by_name.items()))


def rename_outputs(node: Node, sources: Mapping[str, str]) -> Node:
    """Return a node with other names for its columns. ``sources`` has the present name of each."""
    traits = _rename_traits(node.traits, {source: column for column, source in sources.items()})
    if isinstance(node, Map) and not node.multiplies:
        computed = {column: node.computed.get(source, source) for column, source in sources.items()}
        return replace(node, columns=tuple(sources), traits=traits, computed=computed)
    return Map(inputs=(node,), columns=tuple(sources), traits=traits, computed=sources)


def digest_steps(view: PlannedView) -> str:
    """Return a digest of a view's own nodes that ignores how `rename_outputs` has named their results."""
    sources = {f"output{number}": column for number, column in enumerate(view.result_columns)}
    last = view.nodes[-1]
    while isinstance(last, Map) and not last.where and set(last.computed.values()) <= set(last.inputs[0].columns):
        sources = {output: last.computed.get(column, column) for output, column in sources.items()}
        last = last.inputs[0]
    return digest_nodes(list_nodes(rename_outputs(last, sources)), view.types)


def _rename_traits(traits: Traits, new_names: Mapping[str, str]) -> Traits:
    """Return what is known about a node's rows if only the columns in ``new_names`` stay, under these names."""
    partitioning = None
    if traits.partitioning is not None and set(traits.partitioning) <= new_names.keys():
        partitioning = tuple(new_names[column] for column in traits.partitioning)
    return replace(
        traits,
        partitioning=partitioning,
        key=tuple(new_names[column] for column in traits.key if column in new_names),
        is_unique=traits.is_unique_by(new_names),
        not_null=frozenset(new_names[column] for column in traits.not_null if column in new_names),
    )
