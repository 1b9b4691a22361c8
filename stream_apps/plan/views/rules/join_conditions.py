"""Makes the conditions of an outer join that read only one side part of its key, so that it compares nothing but keys.

a LEFT JOIN b ON a.k = b.k AND a.active       becomes     … ON a.k = b.k AND (CASE WHEN a.active THEN true END) = true

The rule in `key_joins` can then turn it into a join that stores no output. A join's ``safe_condition`` has the equality of its
keys, and ``fallible_condition`` the rest of ``ON``. A row that fails the moved conditions has a null in its key, so it passes
through without being stored.
"""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.infallible import is_safe_condition
from fluvial.stream_apps.plan.views.nodes import OPTIONAL_SIDES, Join, Map, Node
from fluvial.stream_apps.plan.views.rules.key_joins import compares_only_keys
from fluvial.stream_apps.plan.views.syntax import Tree, conjuncts_of, parse_expression, print_expression
from fluvial.stream_apps.plan.views.traversal import before_exchange, exchange_like


def move_conditions_into_key(builder: Builder, node: Node) -> Node:
    """Replace an outer join whose further conditions each read one side, and cannot fail."""
    if type(node) is not Join or node.join_type not in OPTIONAL_SIDES or node.fallible_condition == "true":
        return node
    join = replace(node, fallible_condition="true")
    if not compares_only_keys(join, builder.types):
        return node
    conditions_by_side: tuple[list[Tree], list[Tree]] = ([], [])
    for condition in conjuncts_of(parse_expression(node.fallible_condition)):
        sides = [side for side, rows in enumerate(node.inputs) if columns_of(condition) <= set(rows.columns)]
        if not sides or not is_safe_condition(builder, node.inputs[sides[0]], condition):
            return node
        conditions_by_side[sides[0]].append(condition)
    flags = [builder.new_column("BOOLEAN", node.fallible_condition) for _ in node.inputs]
    equalities = f"{node.safe_condition} AND ({flags[0]} = {flags[1]})"
    return replace(
        join,
        inputs=tuple(map(_add_flag, node.inputs, flags, conditions_by_side, strict=True)),
        accesses=tuple(replace(one, scope=(*one.scope, flag)) for one, flag in zip(node.accesses, flags, strict=True)),
        safe_condition=equalities,
        clauses=f"FROM __input0 {node.join_type} JOIN __input1 ON {equalities}",
    )


def _add_flag(source: Node, flag: str, conditions: Sequence[Tree]) -> Node:
    """Return the same rows with a column that is true if they meet all conditions, and otherwise null."""
    rows = before_exchange(source)
    formula = f"CASE WHEN {' AND '.join(map(print_expression, conditions))} THEN true END" if conditions else "true"
    flagged = Map(inputs=(rows,), columns=(*rows.columns, flag), traits=rows.traits, computed={flag: formula})
    return exchange_like(source, flagged)
