"""Gives a SQL statement the declared saved queries and macros that it uses, as DuckDB's own views and macros.

These definitions pass the same checks as the statement, and read their tables with the permissions of its caller. `References`
are the tables and functions that some SQL names.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Literal

from fluvial.base.formats.quoting import quote_name
from fluvial.serving.sql.statements import Node, References, expand_series_calls, find_references
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.references import list_plain_tables

# Returns DuckDB's syntax tree of a query.
Parse = Callable[[str], Node]
# Views and macros can have the same name.
_Key = tuple[Literal["view", "macro"], str]


@dataclass(frozen=True, slots=True)
class _Definition:
    statement: str
    references: References


class SavedDefinitions:
    """The saved queries and macros of a catalog, each parsed at its first use. Names are in lower case. Thread-safe.

    Attributes:
        view_names: the names of the saved queries.
        own_names: the names of the user's macros and Python functions, which hide built-in ones.
        table_macros: the names of the macros that are called in ``FROM``.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._views = catalog.saved_views
        self._macros = catalog.macros
        self._definitions: dict[_Key, _Definition] = {}
        self.view_names = frozenset(self._views)
        self.own_names = {*self._macros, *(function.name.lower() for function in catalog.functions)}
        self.table_macros = frozenset(name for name, macro in self._macros.items() if macro.is_table)

    def list_tables(self, view_name: str, parse: Parse) -> set[str]:
        """Return the tables that a saved query reads, directly or through other saved queries and macros."""
        definitions = self._collect([("view", view_name)], parse)
        references = _merge(definition.references for definition in definitions)
        return {*references.required_tables, *(call.table.lower() for call in references.filled)} - self.view_names

    def include(
        self, references: References, listed: Iterable[str], readable: Collection[str], parse: Parse
    ) -> tuple[References, str]:
        """Return a statement's references merged with those of the definitions that it uses, and the DDL of these definitions.

        The saved queries in ``listed`` are included too, for SHOW TABLES. ``readable`` are the tables that the caller may read.
        """
        unreadable = {
            name
            for name in references.own_tables & self.view_names
            if not self.list_tables(name, parse) <= set(readable)
        }
        used = self._list_used(replace(references, tables=references.tables - unreadable))
        definitions = self._collect([*used, *(("view", name) for name in listed)], parse)
        if not definitions:
            return references, ""
        merged = _merge([references, *(definition.references for definition in definitions)])
        merged = replace(merged, tables=merged.tables - self.view_names, table_offsets=references.table_offsets)
        return merged, "".join(f"{definition.statement}\n;" for definition in definitions)

    def _list_used(self, references: References) -> Iterator[_Key]:
        yield from (("view", name) for name in sorted(references.tables & self.view_names))
        yield from (("macro", name) for name in sorted(references.functions & self._macros.keys()))

    def _collect(self, keys: Iterable[_Key], parse: Parse) -> list[_Definition]:
        """Return some definitions and all that they use, each after those that it uses itself."""
        visited: set[_Key] = set()
        ordered = []

        def visit(key: _Key) -> None:
            if key not in visited:
                visited.add(key)
                definition = self._define(key, parse)
                for used in self._list_used(definition.references):
                    visit(used)
                ordered.append(definition)

        for key in keys:
            visit(key)
        return ordered

    def _define(self, key: _Key, parse: Parse) -> _Definition:
        if key not in self._definitions:
            kind, name = key
            self._definitions[key] = (
                self._define_view(name, parse) if kind == "view" else self._define_macro(name, parse)
            )
        return self._definitions[key]

    def _define_view(self, name: str, parse: Parse) -> _Definition:
        view = self._views[name]
        select = view.declared.select
        references = find_references(select, parse(select))
        # The planner knows exactly which names mean a WITH query.
        references = replace(references, tables=frozenset(view.sources), own_tables=frozenset())
        return _Definition(f"CREATE VIEW {quote_name(name)} AS {select}", references)

    def _define_macro(self, name: str, parse: Parse) -> _Definition:
        macro = self._macros[name]
        table_functions = {*self.table_macros, "query_table"}
        parameters = {parameter.name.lower() for form in macro.forms for parameter in form.parameters}
        definition, *selects = (
            expand_series_calls(text, self.own_names, parameters) for text in (macro.definition, *macro.selects)
        )
        references = _merge(find_references(select, parse(select), table_functions) for select in selects)
        parameters -= {name for select in selects for name in list_plain_tables(select)}
        references = replace(references, own_tables=references.own_tables | (references.tables & parameters))
        return _Definition(f"CREATE MACRO {quote_name(name)}{definition}", references)


def _merge(references: Iterable[References]) -> References:
    parts = list(references)
    tables = frozenset[str]().union(*(part.tables for part in parts))
    return References(
        tables=tables,
        own_tables=tables.difference(*(part.required_tables for part in parts)),
        filled=frozenset().union(*(part.filled for part in parts)),
        lists_tables=any(part.lists_tables for part in parts),
        uses_windows=any(part.uses_windows for part in parts),
        functions=frozenset[str]().union(*(part.functions for part in parts)),
    )
