"""Builds the two nodes of a plain aggregate: a map that computes its arguments, and a node that reads whole groups.

The second node is the general way to aggregate: after a change, it computes the group again from all its stored rows. Rules may
later replace it by cheaper totals. ``groups`` and ``calls`` are syntax trees of the ``GROUP BY`` and of the aggregates.
"""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of, gather
from fluvial.stream_apps.plan.views.expiry.event_times import list_frozen_times
from fluvial.stream_apps.plan.views.nodes import POSITION, SCOPE, Node, Recompute
from fluvial.stream_apps.plan.views.syntax import Tree, find, rewrite_children, signature, substitute


def compute_arguments(
    builder: Builder, node: Node, groups: Sequence[Tree], calls: Sequence[Tree]
) -> tuple[Node, list[str], list[Tree]]:
    """Return a node with further columns, the column of each group, and the calls with columns as their arguments.

    Arguments are computed beforehand, so that an error loses only its own row, and not the whole group.
    """
    arguments = [part for call in calls for part in find(list(call.values()), _can_vary)]
    node, columns = builder.compute(node, [*groups, *arguments])
    computed = dict(zip(map(signature, arguments), columns[len(groups) :], strict=True))
    plain_calls = [rewrite_children(call, lambda part: substitute(part, computed)) for call in calls]
    return node, columns[: len(groups)], plain_calls


def _can_vary(expression: Tree) -> bool:
    return bool(columns_of(expression)) or calls_function(expression)


def print_group_by(sets: Sequence[Sequence[str]], added: Sequence[str]) -> str:
    """Return the ``GROUP BY`` clause for some grouping sets, with the columns ``added`` in each set."""
    return f"GROUP BY GROUPING SETS ({', '.join('(' + ', '.join((*added, *columns)) + ')' for columns in sets)})"


def recompute_groups(
    builder: Builder, node: Node, key: tuple[str, ...], sets: Sequence[Sequence[str]], results: dict[str, str]
) -> Recompute:
    """Return a node that reads all rows of each changed group.

    ``key`` has the columns of all grouping ``sets``, and ``results`` has the SQL of the aggregate for each result column.
    """
    common = [column for column in key if all(column in columns for columns in sets)]
    access = builder.choose_access(common)
    node = gather(node, access.scope)
    system = {name: name if access.scope else "0" for name in (SCOPE, POSITION)}
    return Recompute(
        kind="aggregate",
        inputs=(node,),
        columns=(*key, *results),
        traits=replace(
            node.traits,
            key=key,
            is_unique=len(sets) == 1,
            not_null=node.traits.not_null & set(common),
            is_changing=True,
        ),
        select=system | {column: column for column in key} | results,
        clauses=f"FROM __input0 {print_group_by(sets, tuple(system) if access.scope else ())}",
        accesses=(access,),
        has_rows_without_input=not all(sets),
        event_times=list_frozen_times(node, builder.types),  # for the totals that rules may make of it
        grouping_sets=sets,
    )
