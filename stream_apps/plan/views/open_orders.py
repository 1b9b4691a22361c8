"""Chooses an order where SQL allows any, because all workers and the audit must get the same rows.

list(a), any_value(b)      becomes     list(a ORDER BY a, b), any_value(b ORDER BY a, b)
list(DISTINCT a)           becomes     list(DISTINCT a ORDER BY a)
LIMIT 3, DISTINCT ON (a)   get         ORDER BY ALL

Such an aggregate or limit without ``ORDER BY`` is called "open". The aggregates of a query share one order, so the items of their
lists belong together as they do in DuckDB. If the rows come from a sorted query or from a written list, the user means that
order. Nothing is chosen then, and a later check in `refusals` asks for an ``ORDER BY``. Items that were taken out of a list keep
its order, for which `ItemNumberer` adds their positions.

The functions rewrite DuckDB's syntax tree while a view is expanded. A `Scope` here says which tables and ``WITH`` queries are
visible at one place of the tree.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from fluvial.stream_apps.plan.views.from_clause import tables_in
from fluvial.stream_apps.plan.views.item_orders import ItemNumberer
from fluvial.stream_apps.plan.views.origins import without_origins
from fluvial.stream_apps.plan.views.refusals import find_irrelevant_orders
from fluvial.stream_apps.plan.views.scopes import Scope, ScopedRewriter, is_star, keep_names, list_tables
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    find,
    parse_expression,
    parse_query,
    signature,
    walk,
)

_COLLECTING = ("list", "array_agg", "string_agg", "group_concat", "listagg")
_AGGREGATES = (*_COLLECTING, "any_value", "arbitrary", "variant_group_object")
_READING_CLASSES = ("COLUMN_REF", "POSITIONAL_REFERENCE", "STAR", "SUBQUERY")
_CLAUSES = ("select_list", "having", "qualify", "modifiers")


def has_open_order(query: Tree) -> bool:
    """Return whether `choose_orders` may change a query."""
    return any(_is_open_call(part) or _has_open_limit(part) for part in walk(query))


def choose_orders(query: Tree, scope: Scope, stored_names: Collection[str]) -> Tree:
    """Return a query with the chosen orders. Its macros must have been expanded.

    ``stored_names`` are the views whose rows it reads from Cassandra, where items have no positions.
    """
    ordered: Tree = _OrderChooser(query, ItemNumberer(stored_names)).rewrite(query, scope)
    return ordered


def choose_former_orders(query: Tree, scope: Scope) -> Tree:
    """Return a query with the orders that earlier releases chose. These sort the items of a list by value too."""
    ordered: Tree = _OrderChooser(query, None).rewrite(query, scope)
    return ordered


class _OrderChooser(ScopedRewriter):
    """Adds the orders to a copy of ``root``. ``numberer`` supplies the positions of list items, unless it is None."""

    def __init__(self, root: Tree, numberer: ItemNumberer | None) -> None:
        self._numberer = numberer
        self._irrelevant = find_irrelevant_orders(root)

    def replace_part(self, part: Tree, scope: Scope) -> Tree | None:
        """Return a ``PIVOT`` whose aggregates have an order; None for any other part."""
        if not part.get("aggregates"):
            return None
        pivot = self.rewrite_children(part, scope, {})
        calls = self._list_calls(part["aggregates"], pivot["aggregates"])
        _order_calls(calls, _has_written_order(part["source"], scope), ())
        # The name of a single aggregate is no part of the names of the columns.
        if len(part["aggregates"]) > 1:
            pivot["aggregates"] = keep_names(part["aggregates"], pivot["aggregates"])
        return pivot

    def finish_query(self, written: Tree, query: Tree, scope: Scope) -> Tree:
        """Add an order to the open aggregates and the open limit of ``query``, which is the copy of ``written``."""
        needs_order = _has_open_limit(written) and id(written) not in self._irrelevant
        clauses = [name for name in _CLAUSES if name in query]
        written_clauses = [written[name] for name in clauses]
        if not needs_order and not any(_find_open_calls(written_clauses)):
            return query
        is_sorted = _reads_sorted_rows(written, scope)
        calls = self._list_calls(written_clauses, [query[name] for name in clauses])
        _order_calls(calls, is_sorted, () if is_sorted else self._add_positions(query, calls, scope))
        if needs_order and not is_sorted:
            modifiers = query["modifiers"]
            position = sum(modifier["type"] == "DISTINCT_MODIFIER" for modifier in modifiers)
            modifiers.insert(position, without_origins(parse_query("SELECT 1 ORDER BY ALL"))["modifiers"][0])
        return query

    def _list_calls(self, written: Any, copy: Any) -> list[Tree]:
        """Return the aggregates in the copy of some clauses that need an order."""
        pairs = zip(_find_open_calls(written), _find_open_calls(copy), strict=True)
        return [call for original, call in pairs if id(original) not in self._irrelevant]

    def _add_positions(self, query: Tree, calls: Sequence[Tree], scope: Scope) -> Sequence[Tree]:
        """Add the positions of the items that some calls collect to the ``FROM`` of a query, and return their sort keys."""
        collecting = [call for call in calls if not call["distinct"] and call["function_name"].lower() in _COLLECTING]
        if self._numberer is None or not collecting or "from_table" not in query:
            return ()
        arguments = [argument for call in collecting for argument in arguments_of(call)]
        numbered = self._numberer.number_items(query, arguments, scope)
        query["from_table"] = numbered.source
        return numbered.keys


def _order_calls(calls: Sequence[Tree], is_sorted: bool, positions: Sequence[Tree]) -> None:
    """Give open aggregates their order in place: by ``positions``, then by their arguments.

    If the input ``is_sorted`` by the user, only the calls with ``DISTINCT`` get an order.
    """
    # As a sort key, COLUMNS(…) would sort each of its lists by itself.
    can_align = not is_sorted and not find([call for call in calls if not call["distinct"]], is_star)
    for call in calls:
        # DuckDB keeps no order with DISTINCT, and sorts only by the arguments then.
        if call["distinct"]:
            _set_order(call, [call], ())
        elif can_align:
            _set_order(call, [one for one in calls if not one["distinct"] and one["class"] == call["class"]], positions)


def _set_order(call: Tree, aligned: Sequence[Tree], positions: Sequence[Tree]) -> None:
    variables = (argument for one in aligned for argument in arguments_of(one) if _is_variable(argument))
    arguments = [*positions, *variables]
    keys = {signature(argument): argument for argument in arguments}.values()
    orders = [
        {"type": "ORDER_DEFAULT", "null_order": "ORDER_DEFAULT", "expression": key | {"alias": ""}}
        for key in keys or [without_origins(parse_expression("1"))]
    ]
    if call["class"] == "WINDOW":
        call["arg_orders"] = orders
    else:
        call["order_bys"]["orders"] = orders


def _is_variable(expression: Tree) -> bool:
    return any(part.get("class") in _READING_CLASSES for part in walk(expression))


def _find_open_calls(tree: Any) -> Iterator[Tree]:
    """Yield the aggregates without an order, outside of subqueries."""
    if isinstance(tree, dict):
        if _is_open_call(tree):
            yield tree
        tree = [child for key, child in tree.items() if key != "subquery"]
    if isinstance(tree, list):
        for child in tree:
            yield from _find_open_calls(child)


def _is_open_call(part: Tree) -> bool:
    if part.get("function_name", "").lower() not in _AGGREGATES:
        return False
    return not (part["orders"] or part["arg_orders"] if part["class"] == "WINDOW" else part["order_bys"]["orders"])


def _is_sorted(query: Tree) -> bool:
    return any(modifier["type"] == "ORDER_MODIFIER" for modifier in query["modifiers"])


def _has_open_limit(part: Tree) -> bool:
    modifiers = part.get("modifiers", ())
    chooses_rows = any(one["type"].startswith("LIMIT") or one.get("distinct_on_targets") for one in modifiers)
    return chooses_rows and not _is_sorted(part)


def _reads_sorted_rows(query: Tree, scope: Scope) -> bool:
    if "from_table" in query:
        return _has_written_order(query["from_table"], scope)
    return not tables_in(query) or any(_returns_sorted_rows(child, scope) for child in query.get("children", ()))


def _returns_sorted_rows(query: Tree, scope: Scope) -> bool:
    is_grouped = bool(query.get("group_sets")) or query.get("aggregate_handling") == "FORCE_AGGREGATES"
    scope = scope.with_common_tables(query["cte_map"]["map"])
    return _is_sorted(query) or (not is_grouped and _reads_sorted_rows(query, scope))


def _has_written_order(source: Tree, scope: Scope) -> bool:
    """Return whether DuckDB reads a ``FROM`` in an order that the user has written: by ``ORDER BY``, or as a list."""
    first = next(list_tables(source), None)
    if first is None or not tables_in(source):
        return first is not None
    # A join keeps the order of its left side at most.
    query = scope.find_query(first) if tables_in(first) else None
    return query is not None and _returns_sorted_rows(*query)
