"""Chooses the nodes that store no input, and moves them before a repartition.

Total of counts and exact sums                   becomes     Accumulate
events → Total with extremes or doubles          becomes     events → Accumulate
events → any other Total that cannot fail        becomes     events → Reduce
events → top                                     becomes     events → Leaders
events → Exchange → top                          becomes     events → Leaders → Exchange → top

A `Total` (counts, sums, extremes) and a top N normally store their input, in order to handle removed rows. The replacements store
only their output: `Accumulate` is a total in compiled loops, `Reduce` is a total that runs SQL, and `Leaders` is a top N. That
suffices if a removal can be subtracted, or if the input is events. Only an erasure removes events, and the node then reads them
again from the table.
"""

from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import (
    Accumulate,
    DeltaJoin,
    Exchange,
    KeptEvents,
    Leaders,
    Map,
    Node,
    Partial,
    Recompute,
    Reduce,
    Scan,
    Total,
)
from fluvial.stream_apps.plan.views.rules.folds import can_fold

# Workers find the first rows by insertion, which is slow for more.
MOST_LEADERS = 1_000


def summarize(builder: Builder, node: Node) -> Node:
    """Replace a total or a top N of a pruned plan by a node that stores no input, if possible."""
    if type(node) is Total:
        total = accumulate(builder, node.inputs[0], node.groups, node.partials)
        return node if total is None else replace(total, columns=node.columns, traits=node.traits)
    if type(node) is not Recompute or not node.rank_limit:
        return node
    if node.accesses[0].head > MOST_LEADERS:
        return node
    [source] = node.inputs
    if can_be_read_again(source):
        return Leaders(**vars(node))
    if isinstance(source, Exchange) and can_be_read_again(rows := source.inputs[0]):
        traits = replace(rows.traits, is_changing=True)
        local = replace(Leaders(**vars(node)), inputs=(rows,), columns=rows.columns, traits=traits)
        return replace(node, inputs=(replace(source, inputs=(local,)),))
    return node


def drop_stored_input(builder: Builder, node: Node) -> Node:
    """Return a total of events as a `Reduce`. That cannot find a failing group, so its statement must never fail."""
    if type(node) is not Total or not can_be_read_again(source := node.inputs[0]):
        return node
    types = builder.types
    if not all(builder.can_group_by(types[column]) for column in node.groups):
        return node
    # Apart from a sum, an aggregate fails only where counting its argument would.
    fallible = (one if one.function == "sum" else replace(one, function="count") for one in node.partials.values())
    return Reduce(**vars(node)) if all(can_fold(one, set(source.columns), types) for one in fallible) else node


def accumulate(
    builder: Builder, source: Node, groups: tuple[str, ...], partials: Mapping[str, Partial]
) -> Accumulate | None:
    """Return the totals within each partition; None if they need DuckDB, or a copy of their input."""
    types = builder.types
    if not all(builder.can_group_by(types[column]) for column in groups):
        return None
    if not all(can_fold(partial, set(source.columns), types) for partial in partials.values()):
        return None
    if not are_subtractable(builder, partials) and not can_be_read_again(source):
        return None
    return build_totals(builder, source, groups, partials)


def build_totals(
    builder: Builder, source: Node, groups: tuple[str, ...], partials: Mapping[str, Partial]
) -> Accumulate:
    """Return an `Accumulate` without any check. The caller knows that it needs neither DuckDB nor a copy of its input."""
    return Accumulate(
        kind="total",
        inputs=(source,),
        columns=(*groups, *partials),
        traits=replace(source.traits, key=groups, is_unique=True, is_changing=True),
        select={},
        clauses="",
        accesses=(builder.choose_access(groups),),
        groups=groups,
        partials=partials,
        can_subtract=are_subtractable(builder, partials),
    )


def are_subtractable(builder: Builder, partials: Mapping[str, Partial]) -> bool:
    """Return whether all partial results are counts or exact sums, from which a removed row can be subtracted."""
    return all(one.function in ("count", "sum") and builder.types[name] != "DOUBLE" for name, one in partials.items())


def can_be_read_again(node: Node) -> bool:
    """Return whether only an erasure removes rows of a node, and its partition can compute them all from what it stores."""
    if isinstance(node, Map):
        return not node.multiplies and can_be_read_again(node.inputs[0])
    return isinstance(node, Scan | KeptEvents | DeltaJoin) and not node.traits.is_changing
