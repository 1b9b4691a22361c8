"""Checks saved queries and macros with DuckDB's binder, so that their errors appear before anybody reads them.

Each table is represented by a "stand-in": a temporary view with one row of typed nulls.

A saved query runs in a reader's statement, which may use the clock, chance, and tables that workers don't have, such as
``alerts``. So this only refuses what no statement can do. A query that reads such a table is not bound until it is read.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import duckdb

from fluvial.base.formats.duckdb_extensions import explain_missing_extension
from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import Location, Macro, SavedQuery, SqlColumn, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import restore_names
from fluvial.stream_apps.declare.sql.tokens import tokenize
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.binding import bind_query, create_stand_in
from fluvial.stream_apps.plan.views.complexity import refusing_oversized
from fluvial.stream_apps.plan.views.expansion import find_called_names
from fluvial.stream_apps.plan.views.function_calls import define_functions
from fluvial.stream_apps.plan.views.references import Reference, find_references, list_plain_tables
from fluvial.stream_apps.plan.views.refusals import check_readable
from fluvial.stream_apps.plan.views.refused_views import RefusedViews
from fluvial.stream_apps.plan.views.resolving import ViewResolver, refuse_cycle
from fluvial.stream_apps.plan.views.syntax import open_cursor
from fluvial.stream_apps.plan.views.time_series import expand_series

_READERS_TABLE = re.compile(r"alerts|series|(archived_|events_|raw:).+")


def check_saved(
    graph: GraphDraft, views: Sequence[View], resolver: ViewResolver, refused: RefusedViews
) -> dict[str, SavedQuery]:
    """Check the saved queries among ``views``, and return them by lower-case name. The materialized views must be planned.

    Raises:
        PipelineError: a saved query, a macro or a call of a macro is invalid, or ``refused`` already has an error.
    """
    saved = [view for view in views if not view.is_materialized]
    if not saved and not graph.macros:
        refused.problems.raise_all()
        return {}
    with open_cursor() as cursor:
        define_functions(cursor, graph.functions.values())
        checker = _SavedChecker(cursor, graph, views, resolver)
        checked = refused.run(saved, lambda: checker.check_view)
        refused.problems.raise_all()  # macros may read any view
        checker.check_macros(graph.macros)
        refused.run([view for view in views if view.macros], lambda: checker.check_calls)
        refused.problems.raise_all()
    return {name.lower(): view for name, view in checked.items()}


class _SavedChecker:
    """Creates what it checks, and all that this reads, as temporary objects of a cursor. Its methods raise `PipelineError`."""

    def __init__(self, cursor: Any, graph: GraphDraft, views: Sequence[View], resolver: ViewResolver) -> None:
        self._cursor = cursor
        self._graph = graph
        self._resolver = resolver
        self._views = {view.name.lower(): view for view in views}
        self._saved: dict[str, SavedQuery] = {}
        self._stand_ins: set[str] = set()
        self._unbound_functions = {"fill_gaps"}

    def check_view(self, view: View, readers: tuple[str, ...] = ()) -> SavedQuery:
        """Check a saved query, and return it with its sources and columns. ``readers`` is the chain of queries leading to it."""
        if view.name not in self._saved:
            with refusing_oversized(view):
                check_readable(view, f"view {view.name}", ())
                references = find_references(view)
                is_created = [self._create_source(reference, (*readers, view.name)) for reference in references]
                can_bind = all(is_created) and self._unbound_functions.isdisjoint(find_called_names([view.select]))
                columns = bind_query(view, self._cursor).columns if can_bind else ()
            sources = dict.fromkeys(reference.name.lower() for reference in references)
            self._saved[view.name] = SavedQuery(view, tuple(sources), columns)
        return self._saved[view.name]

    def check_macros(self, macros: Mapping[str, Macro]) -> None:
        """Create macros, each of which follows those that it calls. DuckDB checks their bodies then."""
        table_macros = [name for name, macro in macros.items() if macro.is_table]
        for name, macro in macros.items():
            is_created = []
            parameters = {parameter.name.lower() for form in macro.forms for parameter in form.parameters}
            expand = partial(expand_series, own_names=macros, table_parameters=parameters)
            for form in macro.forms:
                body = View(macro.name, expand(form.select, start=form.location), location=form.location)
                parameters = {parameter.name.lower() for parameter in form.parameters}
                with refusing_oversized(body):
                    check_readable(body, f"macro {macro.name}", (*table_macros, "query_table"))
                    table_parameters = parameters - list_plain_tables(body.select)
                    references = [one for one in find_references(body) if one.name.lower() not in table_parameters]
                is_created += [self._create_source(reference, ()) for reference in references]
            if not all(is_created) or self._unbound_functions & find_called_names(macro.selects):
                self._unbound_functions.add(name)
                continue
            try:
                self._cursor.execute(f"CREATE TEMP MACRO {quote_name(macro.name)}{expand(macro.definition)}").fetchall()
            except duckdb.Error as error:
                texts = [(form.select, form.location) for form in macro.forms]
                _refuse(f"macro {macro.name}", error, texts, macro.location)

    def check_calls(self, view: View) -> None:
        """Let DuckDB bind the text of a view with the macros themselves. Only it knows which types they accept."""
        if self._unbound_functions & find_called_names([view.text]):
            return
        # The query of a view with carried rows may have copies of other views, which its text only names.
        references = [*find_references(view.former), *find_references(View(view.name, view.text))]
        if not all(self._create_source(reference, ()) for reference in references):
            return
        try:
            self._cursor.sql(f"FROM ({view.text}\n)")
        except duckdb.Error as error:
            start = Location(view.location.file, view.location.line, view.location.column)
            _refuse(f"view {view.name}", error, [(view.text, start)], start)

    def _create_source(self, reference: Reference, readers: tuple[str, ...]) -> bool:
        """Create the stand-in for a table or view, and return whether that is possible, because its columns are known."""
        name = reference.name.lower()
        if (view := self._views.get(name)) and not view.is_materialized:
            if view.name in readers:
                refuse_cycle(reference, readers, view.name)
            return self._create_stand_in(name, self.check_view(view, readers).columns)
        if view:  # unless it was refused
            return view.name in self._graph.views and self._create_stand_in(name, self._graph.views[view.name].columns)
        is_table = any(name == table.lower() for table in self._graph.tables)
        if not is_table and _READERS_TABLE.fullmatch(name):
            return False
        source = self._resolver.find(reference)
        if isinstance(source, SqlTable):
            return self._create_stand_in(name, source.columns)
        [table] = find_references(source)  # another name of a topic
        return self._create_stand_in(name, self._graph.tables[table.name].columns)

    def _create_stand_in(self, name: str, columns: Sequence[SqlColumn]) -> bool:
        if columns and name not in self._stand_ins:
            self._stand_ins.add(name)
            create_stand_in(self._cursor, name, columns)
        return bool(columns)


def _refuse(subject: str, error: duckdb.Error, texts: Sequence[tuple[str, Location]], start: Location) -> NoReturn:
    """Raise a `PipelineError` at the first word that an error of DuckDB names. It has no position."""
    problem, *advice = re.split(r"[.!?]?\n\s*|\. (?=You might)", restore_names(str(error)).partition("\n\nLINE ")[0])
    problem = problem.partition(" Error: ")[2].rstrip(".!")
    named = re.search(r'"([^"]+)"|(?:with name|for column|Macro) (\w+)', problem)
    word = (named[1] or named[2]).lower() if named else None
    locations = (token.location for text in texts for token in tokenize(*text) if token.name.lower() == word)
    hint = " ".join(advice) or "correct it, in DuckDB's dialect"
    if extension := explain_missing_extension(str(error)):
        problem = extension.problem
        hint = extension.hint
    elif problem.startswith("Conflicting column names"):
        hint = "rename the parameter, or write the name of the table before the column"
    elif problem.startswith("Referenced column") and "FROM clause is missing" in problem:
        hint = "make it a parameter"
    next(locations, start).refuse(f"{subject}: {problem}", hint)
