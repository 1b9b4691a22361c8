"""Turns the text of each view into plain SQL, which is all that the planner, the audit and the readers know.

`ViewExpander` replaces calls of macros by their bodies, and applies the column names of ``CREATE VIEW v (a, b)``. It also adds an
``ORDER BY`` to each open order: a place such as ``list(x)`` or ``LIMIT 3``, where SQL allows any order. A view that has none of
these keeps its text. Errors in the new text still point to the user's text. If earlier releases chose other orders, the view also
gets their text, as ``former_text``.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import Macro, View
from fluvial.stream_apps.declare.sql.grammar import check_syntax
from fluvial.stream_apps.plan.views.complexity import refusing_oversized
from fluvial.stream_apps.plan.views.function_calls import is_built_in
from fluvial.stream_apps.plan.views.macro_calls import MacroExpander, calls_macro
from fluvial.stream_apps.plan.views.open_orders import choose_former_orders, choose_orders, has_open_order
from fluvial.stream_apps.plan.views.origins import Origins, without_origins
from fluvial.stream_apps.plan.views.scopes import Scope
from fluvial.stream_apps.plan.views.syntax import Tree, parse_query, walk


def order_macros(macros: Sequence[Macro], functions: Collection[str] = ()) -> dict[str, Macro]:
    """Return macros by their names in lower case, each after those that it calls. ``functions`` has the Python functions.

    Raises:
        PipelineError: a name is taken, or macros call each other in a cycle.
    """
    by_name: dict[str, Macro] = {}
    for macro in macros:
        name = macro.name.lower()
        if name in by_name:
            macro.location.refuse(
                f"{macro.name} is also the name of the macro at {by_name[name].location}", "rename one"
            )
        if name in functions:
            macro.location.refuse(f"{macro.name} is also the name of a Python function", "rename one")
        if not name.isidentifier():
            macro.location.refuse(
                f"{macro.name!r} cannot be the name of a macro", "use letters, digits and underscores"
            )
        if is_built_in(name):
            macro.location.refuse(f"{macro.name} is already a function or keyword of SQL", "rename the macro")
        by_name[name] = macro
    calls = {name: sorted(find_called_names(macro.selects) & by_name.keys()) for name, macro in by_name.items()}
    try:
        return {name: by_name[name] for name in TopologicalSorter(calls).static_order()}
    except CycleError as error:
        cycle = [by_name[name] for name in reversed(error.args[1])]
        problem = f"a cycle of macros: {' calls '.join(macro.name for macro in cycle)}"
        cycle[0].location.refuse(problem, "a macro is copied into its caller: use WITH RECURSIVE or list_reduce")


def find_called_names(selects: Sequence[str]) -> set[str]:
    """Return the functions that some queries call, in lower case."""
    return {part.get("function_name", "").lower() for part in walk(list(map(parse_query, selects)))}


class ViewExpander:
    """Expands views, in any order.

    ``macros`` is the result of `order_macros`. ``table_columns`` has the columns of each table, with all names in lower case.
    """

    def __init__(
        self, views: Sequence[View], macros: Mapping[str, Macro], table_columns: Mapping[str, Sequence[str]]
    ) -> None:
        self._views = {view.name.lower(): view for view in views}
        self._macros = macros
        self._scope = Scope(self._find_query, table_columns)
        # None while a view is being expanded. If it reads itself, the resolver explains the cycle.
        self._expanded: dict[str, View | None] = {}

    def expand(self, view: View) -> View:
        """Return a view whose ``select`` is plain SQL.

        Raises:
            PipelineError: it has a syntax error, or calls a macro in a wrong way.
        """
        name = view.name.lower()
        if (expanded := self._expanded.get(name)) is None:
            self._expanded[name] = None
            with refusing_oversized(view):
                expanded = self._expanded[name] = self._rewrite(view)
        return expanded

    def _rewrite(self, view: View) -> View:
        check_syntax(view.select, view.location, f"view {view.name}")
        written = parse_query(view.select)
        if not calls_macro(written, self._macros) and not has_open_order(written) and not view.column_names:
            return view
        origins = Origins()
        original = origins.parse(view.select, view.location)
        expander = MacroExpander(view, self._macros, origins)
        expanded = expander.rewrite(original, self._scope)
        materialized_names = [name for name, other in self._views.items() if other.is_materialized]
        stored_names = [] if view.is_materialized else materialized_names
        query = _rename_columns(choose_orders(expanded, self._scope, stored_names), view)
        former_query = _rename_columns(choose_former_orders(expanded, self._scope), view)
        if query == original:
            return view
        select, location = origins.print(query, view.location)
        macros = tuple(macro for macro in expander.used_macros.values() if macro.name.lower() in self._macros)
        former_text = None if former_query == query else origins.print(former_query, view.location)
        return replace(
            view, select=select, location=location, written=view.select, macros=macros, former_text=former_text
        )

    def _find_query(self, name: str) -> Tree | None:
        if name not in self._views or self._expanded.get(name, self._views[name]) is None:
            return None
        return parse_query(self.expand(self._views[name]).select)


def _rename_columns(query: Tree, view: View) -> Tree:
    if not view.column_names:
        return query
    names = ", ".join(map(quote_name, view.column_names))
    outer = without_origins(parse_query(f"FROM (SELECT 1) AS {quote_name(view.name)}({names})"))
    outer["from_table"]["subquery"]["node"] = query
    return outer
