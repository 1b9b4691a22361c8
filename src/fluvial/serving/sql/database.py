"""Runs read-only SQL statements over views, tables and archives, for the API, commands and the library.

DuckDB runs in a sandbox, which has no access to files or the network. A lookup needs none. For other statements, `Database` takes
these steps:

1. The sandbox parses the statement. The tables that it names are checked against the caller's permissions.
2. The sandbox plans it over empty tables. The plan gives a `Demand` for each table: the columns and rows that are needed.
3. Each table's `Source` plans a scan for its demand. The statement is refused if the scans would read too many rows.
4. The sandbox runs the statement, and pulls batches from the scans, which run in this process.
"""

import difflib
import itertools
import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Self

import pyarrow as pa

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import REPORT_SECONDS, ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.quoting import quote_name
from fluvial.base.query.key_lookups.rows import LookupRows
from fluvial.base.query.key_lookups.statements import BlockingSession, LoopSession, run_blocking
from fluvial.base.query.key_lookups.views import KeyLookups
from fluvial.base.query.plan import DroppedColumnError
from fluvial.base.query.tables import reload_tables
from fluvial.base.web.keys import RAW_PREFIX, name_permission, raw_name
from fluvial.errors import LostFileError
from fluvial.serving.sql.demands import LOCAL_TIME_MACROS, Demand, find_demands
from fluvial.serving.sql.errors import (
    ForbiddenTableError,
    LimitError,
    StatementError,
    TooMuchToReadError,
    UnknownTableError,
)
from fluvial.serving.sql.functions import refuse_calls
from fluvial.serving.sql.gaps import FilledView
from fluvial.serving.sql.sandbox import Deadline, Sandbox, SandboxPool, Types
from fluvial.serving.sql.saved import Parse, SavedDefinitions
from fluvial.serving.sql.sources import Permissions, Source, TableScan, WholeTable
from fluvial.serving.sql.statements import (
    References,
    check_text,
    expand_series_calls,
    find_position,
    find_references,
    nested_too_deeply,
)
from fluvial.serving.sql.store import CassandraStore, Store
from fluvial.serving.sql.tables import QueryableTable, StoredTables, find_tables
from fluvial.serving.sql.views.key_lookups import look_up_statement
from fluvial.serving.sql.views.lookup_text import Dialect, parse_lookup
from fluvial.serving.sql.views.saved_readers import list_view_readers
from fluvial.serving.sql.zones import default_zone, duckdb_zone, likely_zone, name_offset
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.functions import Function, MissingFunction
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.built_in_macros import BUILT_IN_MACROS

log = logging.getLogger(__name__)

# The least time limit of `Database.list_results`. It may have to start a sandbox, for which a short limit would not suffice.
MIN_LISTING_SECONDS = 30.0
# How long the list of tables is cached.
TABLES_SECONDS = 1.0
# A table that is read more quickly shows no progress.
QUIET_SECONDS = 1.0
# The limit that a refusal suggests leaves room for new rows.
GROWTH = 1.2
_SQL_TYPES = {
    "string": "VARCHAR",
    "binary": "BLOB",
    "bool": "BOOLEAN",
    "int8": "TINYINT",
    "int16": "SMALLINT",
    "int32": "INTEGER",
    "int64": "BIGINT",
    "float": "FLOAT",
    "double": "DOUBLE",
    "date32[day]": "DATE",
}


@dataclass(frozen=True, slots=True)
class Options:
    """How a statement runs.

    Attributes:
        zone: the time zone of dates and times without one, of date functions, and of the result. By default, it is the
            option ``zone`` of the views whose times the statement uses, or else UTC.
        max_read: the greatest estimated number of rows to read; by default ``sql.max_read``.
        max_read_option: how the caller's users set ``max_read``, for the hint of a refusal.
        permissions: what the caller may read.
        types: ``plain`` returns only types that CSV and JSON have.
        tables: more tables for this statement, by name in lower case.
        report: gets the progress of long scans.
        cancelled: stops the statement when it is set.
        zone_option: how the caller's users set ``zone``, for the hint of a refusal.
        max_read_ceiling: the greatest ``max_read`` that they can set.
        timeout_seconds: a time limit, if it is shorter than ``sql.timeout_seconds``.
        macros: DDL of macros that the statement calls. It is not checked, so it must contain no text of a user.
        reserve: gets the size in bytes of a growing result in `Database.collect`, and raises an error to refuse it.
        warn: gets each reason why the result may be incomplete or unexpected, before its first row.
        wait_seconds: first wait so long at most, until its views and external tables have all events that are acknowledged now.
        before_reading: gets the names of the tables that the statement is about to read.
        sources: what this statement reads instead of some tables, by name in lower case.
    """

    zone: str | None = None
    max_read: int | None = None
    max_read_option: str = "max_read={}"
    permissions: Permissions = field(default_factory=Permissions)
    types: Types = "exact"
    tables: Mapping[str, pa.Table] = field(default_factory=dict)
    report: ReportProgress = no_report
    cancelled: threading.Event | None = None
    zone_option: str = 'zone="{}"'
    max_read_ceiling: int | None = None
    timeout_seconds: float = math.inf
    macros: str = ""
    reserve: Callable[[int], None] = lambda _: None
    warn: Callable[[str], None] = log.warning
    wait_seconds: float | None = None
    before_reading: Callable[[Collection[str]], None] = lambda _: None
    sources: Mapping[str, Source] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Result:
    """The rows of a statement, which are computed while they are consumed. Times are in ``zone``."""

    schema: pa.Schema
    batches: Iterator[pa.RecordBatch]
    zone: str


@contextmanager
def _refusing_deep_nesting() -> Iterator[None]:
    try:
        yield
    except RecursionError:
        raise nested_too_deeply() from None


class Database:
    """Runs read-only statements in DuckDB's dialect. It is thread-safe, and its methods block.

    It keeps a few child processes until it is closed. The Cassandra session remains the caller's.
    """

    def __init__(
        self,
        session: Any,
        settings: Settings,
        catalog: Catalog,
        *,
        store: Store | None = None,
        functions: Sequence[Function[..., Any]] = (),
        declared_views: Collection[str] = (),
    ) -> None:
        """``store`` replaces the tables of the session. ``functions`` run in this process, outside of all limits.

        ``declared_views`` are the names of materialized views that the catalog may leave out.
        """
        self.settings = settings.sql
        self._store = store or CassandraStore(session, settings.cassandra.keyspace)
        self.view_readers = list_view_readers(settings, {*declared_views, *(view.name for view in catalog.views)})
        self._find_tables = partial(find_tables, self._store, settings, catalog, self.view_readers)
        self._stored = StoredTables(settings, catalog)
        self._saved = SavedDefinitions(catalog)
        self._replaced_macros = catalog.macros.keys() & BUILT_IN_MACROS.keys()
        # The columns of each saved query, by its name and the columns of the tables that it reads.
        self._saved_schemas: dict[tuple[str, tuple[pa.Schema, ...]], pa.Schema] = {}
        self._deployment = (settings, catalog)
        self._tables: tuple[float, Mapping[str, QueryableTable]] = (-math.inf, {})
        functions = [function for function in functions if not isinstance(function, MissingFunction)]
        self._sandboxes = SandboxPool(settings.sql.memory_mb, settings.sql.concurrency, functions)
        self._session = None if store else session
        self._key_lookups: dict[bool, KeyLookups] = {}
        self._missing_functions = [function for function in catalog.functions if function not in functions]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the child processes, and disconnect from Kafka."""
        self._sandboxes.close()
        self._stored.close()
        for reader in self.view_readers.values():
            reader.close()

    def warm_up(self) -> None:
        """Start a child process, without waiting for it."""
        with self._sandboxes.borrow():
            pass

    def schemas(self, permissions: Permissions | None = None) -> dict[str, pa.Schema]:
        """Return the columns of all that a caller may read, by name. A ``HUGEINT`` is a ``BIGINT``, as in results."""
        permissions = permissions or Permissions()
        readable = self._readable(permissions)
        schemas = {name: _describe_columns(table.source()) for name, table in readable.items() if table.is_listed()}
        return dict(sorted((schemas | self._describe_saved(permissions)).items()))

    def _describe_saved(self, permissions: Permissions) -> dict[str, pa.Schema]:
        """Return the columns of the saved queries that a caller can read. One that fails must not break a list of tables."""
        readable = self._readable(permissions)
        deadline = Deadline(self.settings.timeout_seconds)
        schemas = {}
        for name in self._saved.view_names:
            with suppress(StatementError):
                with self._sandboxes.borrow() as sandbox:
                    tables = sorted(self._saved.list_tables(name, partial(sandbox.parse, deadline=deadline)))
                if not readable.keys() >= set(tables):
                    continue
                key = (name, tuple(readable[table].source().schema for table in tables))
                if key not in self._saved_schemas:
                    options = Options("UTC", permissions=permissions)
                    self._saved_schemas[key] = self.collect(f"FROM {quote_name(name)} LIMIT 0", options)[0].schema
                schemas[name] = self._saved_schemas[key]
        return schemas

    def query(self, statement: str, *, zone: str | None = None, max_read: int | None = None) -> pa.Table:
        """Return the result of a statement; see `Options` for the arguments and `stream` for the errors."""
        options = Options(zone, max_read)
        if (rows := run_blocking(self.look_up(statement, options, blocks=True))) is not None:
            return pa.Table.from_batches([rows.to_batch()])
        return self.collect(statement, options)[0]

    async def look_up(
        self,
        statement: str,
        options: Options,
        max_rows: int | None = None,
        dialect: Dialect = "duckdb",
        turn: AbstractAsyncContextManager[None] | None = None,
        *,
        blocks: bool = False,
    ) -> LookupRows | None:
        """Return the result of a statement that only selects a few rows of a view by key; None for any other.

        It needs no sandbox, and an event loop unless it ``blocks``. It reads within the block of ``turn``.

        Raises:
            QueryError: Cassandra does not answer, or there is no such zone.
        """
        is_plain = not (options.tables or options.sources or options.wait_seconds)
        if self._session is None or not is_plain or (parsed := parse_lookup(statement, dialect)) is None:
            return None
        shape, constants = parsed
        is_ambiguous = shape.view in self._saved.view_names or shape.view in self._stored.tables
        if blocks not in self._key_lookups:
            session = (BlockingSession if blocks else LoopSession)(self._session)
            self._key_lookups[blocks] = KeyLookups(session, self._deployment[0].cassandra.keyspace)
        name = self._key_lookups[blocks].find_name(shape.view)
        if is_ambiguous or name is None or not options.permissions.may_read(name):
            return None
        view = await self._key_lookups[blocks].find_view(name)
        if view is None:
            return None
        zone = options.zone or view.table.zone or "UTC"
        duckdb_zone(zone)
        options.before_reading([shape.view])
        async with turn or nullcontext():
            rows = await look_up_statement(
                view, shape, constants, zone, options.permissions.prefix, options.types, max_rows
            )
        return rows if rows is None or len(rows) <= (options.max_read or self.settings.max_read) else None

    def list_results(self, statement: str, options: Options) -> list[str]:
        """Return what a statement would read that can be behind: results, and external tables as ``raw:NAME``."""
        check_text(statement)
        statement = expand_series_calls(statement, self._saved.own_names)
        deadline = Deadline(max(self.settings.timeout_seconds, MIN_LISTING_SECONDS))
        with self._sandboxes.borrow() as sandbox:
            _, demands, _ = self._plan(sandbox, statement, options, deadline)
        stored = {
            name: table.permission for name, table in self._stored.tables.items() if self._tables[1][name] is table
        }
        results = [name for name in demands if name not in stored]
        return results + sorted(self._stored.external_names.intersection(map(stored.get, demands)))

    def collect(self, statement: str, options: Options, max_rows: int | None = None) -> tuple[pa.Table, str]:
        """Return the rows of a statement, at most ``max_rows``, and their zone. They count against its memory limit."""
        try:
            return self._collect_once(statement, options, max_rows)
        except LostFileError:  # an erasure may delete files under a short statement; a retry reads their replacements
            return self._collect_once(statement, options, max_rows)
        except DroppedColumnError:
            if self._session is not None:
                reload_tables(self._session)
            self._tables = -math.inf, self._tables[1]
            return self._collect_once(statement, options, max_rows)

    def _collect_once(self, statement: str, options: Options, max_rows: int | None) -> tuple[pa.Table, str]:
        with self.stream(statement, options) as result:
            # No variable has the batches, or the traceback of a refusal would keep them in memory.
            rows = pa.Table.from_batches(list(self._within_limits(result, options, max_rows)), result.schema)
        return rows.slice(0, max_rows), result.zone

    def _within_limits(self, result: Result, options: Options, max_rows: int | None) -> Iterator[pa.RecordBatch]:
        rows = size = 0
        for batch in result.batches:
            rows += batch.num_rows
            size += batch.nbytes
            is_last = max_rows is not None and rows >= max_rows
            if size > self.settings.memory_mb << 20 and not is_last:
                raise LimitError(
                    f"the result exceeds the memory limit of {self.settings.memory_mb:,} MB after {rows:,} rows",
                    hint="select fewer rows, raise sql.memory_mb, or write a file with `fluvial sql --output`",
                )
            options.reserve(size)
            yield batch
            if is_last:
                return

    @contextmanager
    def stream(self, statement: str, options: Options | None = None) -> Iterator[Result]:
        """Provide the result of a statement in batches. Leaving the block ends the statement.

        Raises:
            StatementError: it is invalid, does more than read, or names a table that the caller cannot read.
            TooMuchToReadError: it would read more than ``max_read`` rows.
            LimitError: it has exceeded its time or memory.
            FluvialError: a server does not answer, or a file is missing or damaged.
        """
        options = options or Options()
        if options.wait_seconds is not None:
            from fluvial.serving.freshness import wait_for_views  # loads the clients of Kafka

            wait_for_views(*self._deployment, self.list_results(statement, options), options.wait_seconds)
        check_text(statement)
        statement = expand_series_calls(statement, self._saved.own_names)
        deadline = Deadline(min(self.settings.timeout_seconds, options.timeout_seconds), options.cancelled)
        with self._sandboxes.borrow() as sandbox, ExitStack() as leases:
            sources, demands, zone = self._plan(sandbox, statement, options, deadline)
            options.before_reading(demands.keys())
            max_read = options.max_read or self.settings.max_read
            options = replace(options, max_read=min(max_read, options.max_read_ceiling or max_read))
            for name in demands:
                leases.enter_context(sources[name].keep_files())
            reader = _Reader(sources, demands, options, deadline)
            reader.check_estimate()
            reader.report_warnings()
            with closing(reader.run(sandbox, statement)) as parts:
                first = next(parts)
                names = _distinct_names(first.column_names)
                renamed = (name_offset(part.rename_columns(names), zone) for part in itertools.chain([first], parts))
                schema = name_offset(first.rename_columns(names), zone).schema
                yield Result(schema, (batch for part in renamed for batch in part.to_batches()), zone)

    @_refusing_deep_nesting()
    def _plan(
        self, sandbox: Sandbox, statement: str, options: Options, deadline: Deadline
    ) -> tuple[dict[str, Source], dict[str, Demand], str]:
        """Check and plan a statement. Return the source and the demand of each table, and the statement's time zone."""
        parse: Parse = partial(sandbox.parse, deadline=deadline)
        references = find_references(statement, parse(statement), self._saved.table_macros)
        listed = self._describe_saved(options.permissions) if references.lists_tables else ()
        references, saved_ddl = self._saved.include(references, listed, self._readable(options.permissions), parse)
        refuse_calls(references.functions, self._missing_functions)
        sources = self._sources(statement, references, options)
        named = references.tables | {call.name for call in references.filled}
        tables = {name: source for name, source in sources.items() if name in named}
        ddl = options.macros + "".join(_create_table(name, source) for name, source in sources.items())
        ddl += "".join(f"DROP MACRO {name};" for name in sorted(references.functions & self._replaced_macros))
        if references.uses_windows:
            from fluvial.stream_apps.plan.views.database import WINDOW_MACROS  # loads DuckDB

            ddl += WINDOW_MACROS
        if saved_ddl:
            ddl += saved_ddl

        def plan_in(zone: str) -> dict[str, Demand]:
            macros = "" if zone == "UTC" else LOCAL_TIME_MACROS
            planned = sandbox.plan(statement, duckdb_zone(zone), macros + ddl, deadline)
            return find_demands(statement, planned, sources)

        planned_zone = options.zone or likely_zone(tables)
        demands = plan_in(planned_zone)
        zone = options.zone or default_zone(tables, demands, options.zone_option)
        if zone != planned_zone:
            sandbox.parse(statement, deadline)  # begins the statement again
            demands = plan_in(zone)
        return sources, demands, zone

    def _sources(self, statement: str, references: References, options: Options) -> dict[str, Source]:
        """Return the tables that exist for a statement: those that it names and that its caller may read."""
        readable = self._readable(options.permissions)
        sources: dict[str, Source] = {
            name: WholeTable(rows.schema, rows.combine_chunks)
            for name, rows in options.tables.items()
            if name in references.tables
        }
        filled = {call.table.lower() for call in references.filled}
        for name in sorted((references.required_tables - sources.keys()) | filled):
            if name not in readable:
                raise self._missing(name, readable, find_position(statement, references.table_offsets.get(name)))
            if (table_name := raw_name(name)) in readable and readable[name].permission != table_name:
                options.warn(f"{name} is not the declared table of that name, which is {quote_name(table_name)} here")
        for name, table in readable.items():
            if name in references.tables or (references.lists_tables and table.is_listed()):
                sources.setdefault(name, options.sources.get(name) or table.source())
        for call in references.filled:
            sources[call.name] = FilledView(readable[call.table.lower()].source(), call)
        return sources

    def _readable(self, permissions: Permissions) -> dict[str, QueryableTable]:
        if time.monotonic() >= self._tables[0]:
            # Cassandra tables and archives hide declared tables of the same name, so that older statements keep their meaning.
            existing = self._stored.tables | self._find_tables()
            # A view that is no longer materialized may have left its table.
            current = {name: table for name, table in existing.items() if name not in self._saved.view_names}
            self._tables = time.monotonic() + TABLES_SECONDS, current
        tables = sorted(self._tables[1].items())
        return {name: table for name, table in tables if not table.permission or permissions.may_read(table.permission)}

    def _missing(self, name: str, readable: Mapping[str, QueryableTable], position: int | None) -> StatementError:
        hint = f"you can read {', '.join(other for other in readable if not other.startswith(RAW_PREFIX))}"
        if name in self._tables[1]:
            if (permission := self._tables[1][name].permission or "").startswith(RAW_PREFIX):
                hint = f"a table needs its own permission: `fluvial keys add NAME --read {name_permission(permission)}`"
            return ForbiddenTableError(f"the API key has no read access to {name}", hint=hint, position=position)
        if similar := difflib.get_close_matches(name, [*readable, *self._saved.view_names], n=1, cutoff=0.8):
            hint = f"did you mean {similar[0]}? SHOW TABLES lists all"
        return UnknownTableError(f"there is no table or view {name[:100]}", hint=hint, position=position)


class _Reader:
    """Reads the tables of one statement, within its limits."""

    def __init__(
        self, sources: Mapping[str, Source], demands: Mapping[str, Demand], options: Options, deadline: Deadline
    ) -> None:
        self._sources = sources
        self._options = options
        self._deadline = deadline
        self._max_read = options.max_read or 0
        self._scans: dict[str, TableScan] = {
            name: sources[name].scan(demand, options.permissions, lambda _: deadline.check())
            for name, demand in demands.items()
        }
        # The scans that a LIMIT ends, so that their size cannot be estimated. A source with a `view` or a sort does not count,
        # because it may need all rows before its first.
        self._open_ended = {
            name
            for name, demand in demands.items()
            if demand.stops_early and not sources[name].view and not self._scans[name].order_by
        }

    def check_estimate(self) -> None:
        """Refuse a statement that would read too much."""
        scans = {name: scan for name, scan in self._scans.items() if name not in self._open_ended}
        if sum(scan.most_rows for scan in scans.values()) <= self._max_read:
            return
        estimates = {name: scan.estimate_rows() for name, scan in scans.items()}
        if (total := sum(estimates.values())) > self._max_read:
            largest = max(estimates, key=estimates.__getitem__)
            raise self._refusal(f"would read about {_rounded(total, round):,} rows", largest, total)

    def report_warnings(self) -> None:
        """Tell the caller what the tables lack."""
        for scan in self._scans.values():
            for warning in scan.warnings:
                self._options.warn(warning)

    def run(self, sandbox: Sandbox, statement: str) -> Any:
        """Return a generator of the parts of the result."""
        selects = {name: _select_rows(self._sources[name], scan, f"{name} rows") for name, scan in self._scans.items()}
        names = {f"{name} rows" if select else name: name for name, select in selects.items()}
        views = "".join(
            f"CREATE TEMPORARY VIEW {quote_name(name)} AS {select};" for name, select in selects.items() if select
        )
        schemas = {
            registered: pa.schema([*self._sources[name].schema, *self._sources[name].internal])
            for registered, name in names.items()
        }
        types = self._options.types
        return sandbox.run(statement, schemas, views, types, lambda name: self._read(names[name]), self._deadline)

    def _read(self, name: str) -> Iterator[pa.RecordBatch]:
        scan, table = self._scans[name], name.partition(" ")[0]
        rows, done, due = 0, 0.0, time.monotonic() + QUIET_SECONDS
        has_reported = False

        def advance(share: float) -> None:
            nonlocal done, due, has_reported
            done += share
            self._deadline.check()
            if time.monotonic() >= due:
                due, has_reported = time.monotonic() + REPORT_SECONDS, True
                self._options.report(
                    ProgressUpdate(table, f"{rows:,} rows read, per cent", min(int(100 * done), 99), 100)
                )

        for batch in scan.batches(advance):
            if rows > self._max_read and name in self._open_ended:
                raise self._refusal(f"has read {rows:,} rows without reaching its LIMIT", name, scan.estimate_rows())
            rows += batch.num_rows
            if rows > self._max_read and not scan.is_estimated and name not in self._open_ended:
                raise self._refusal(f"has read {rows:,} rows of {table}", name, scan.estimate_rows())
            yield batch
        if has_reported:
            self._options.report(ProgressUpdate.finished(table, f"{rows:,} rows read"))

    def _refusal(self, what: str, name: str, rows: float) -> TooMuchToReadError:
        source = self._sources[name]
        sufficient = _rounded(GROWTH * max(rows, self._max_read), math.ceil)
        columns = " or ".join(filter(None, (source.time, *source.key[:1])))
        restrict = f"restrict {columns} of {name.partition(' ')[0]} in WHERE, or " if columns else ""
        ceiling = self._options.max_read_ceiling or sufficient
        if max(rows, self._max_read + 1) > ceiling:
            allow = f"ask the operator to raise sql.max_read_ceiling, which is {ceiling:,}"
        else:
            sufficient = min(sufficient, ceiling)
            allow = f"allow it with {self._options.max_read_option.format(sufficient)}"
        return TooMuchToReadError(
            f"the statement {what}; the limit is {self._max_read:,}", hint=restrict + allow, sufficient=sufficient
        )


@contextmanager
def connect(
    settings: Settings, catalog: Catalog | None = None, declared_views: Collection[str] = ()
) -> Iterator[Database]:
    """Connect to Cassandra for a ``with`` block. ``catalog`` defaults to the applied declarations.

    Raises:
        FluvialError: Cassandra does not answer, or the declarations cannot be loaded.
    """
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    catalog = catalog or load_applied_catalog(settings)
    with (
        connected(settings.cassandra, "read") as session,
        Database(session, settings, catalog, functions=catalog.functions, declared_views=declared_views) as database,
    ):
        database.warm_up()
        yield database


def sql_type(kind: pa.DataType) -> str:
    """Return DuckDB's name of the type of a table's column."""
    if pa.types.is_list(kind):
        return f"{sql_type(kind.value_type)}[]"
    return "TIMESTAMPTZ" if pa.types.is_timestamp(kind) else _SQL_TYPES[str(kind)]


def _distinct_names(names: list[str]) -> list[str]:
    """Number repeated names of columns, of which JSON and data frames would keep only one."""
    distinct: dict[str, None] = {}
    for name in names:
        numbered = (f"{name}_{number}" for number in itertools.count(1))
        distinct[next(n for n in numbered if n not in distinct and n not in names) if name in distinct else name] = None
    return list(distinct)


def _create_table(name: str, source: Source) -> str:
    columns = (f"{quote_name(f.name)} {source.sql_types.get(f.name) or sql_type(f.type)}" for f in source.schema)
    return f"CREATE TABLE {quote_name(name)} ({', '.join(columns)});"


def _select_rows(source: Source, scan: TableScan, registered: str) -> str | None:
    """Return the SELECT that turns the rows of a scan, named ``registered``, into the table; None if they need no change."""
    select = source.view and source.view.format(rows=quote_name(registered))
    if not source.sql_types:
        return select
    casts = ", ".join(f"{quote_name(name)}::{kind} AS {quote_name(name)}" for name, kind in source.sql_types.items())
    select = f"FROM {f'({select})' if select else quote_name(registered)} SELECT * REPLACE ({casts})"
    return f"FROM ({select}) ORDER BY {scan.order_by}" if scan.order_by else select


def _rounded(number: float, rounding: Any) -> int:
    """Round to two significant digits."""
    unit = 10 ** max(len(str(int(number))) - 2, 0)
    return int(rounding(number / unit) * unit)


def _describe_columns(source: Source) -> pa.Schema:
    """Return the schema of a source with ``HUGEINT`` columns as int64. Arrow would show them as ``DECIMAL(38, 0)``."""
    huge_columns = {name for name, kind in source.sql_types.items() if kind in ("HUGEINT", "UHUGEINT")}
    return pa.schema(
        column.with_type(pa.int64()) if column.name in huge_columns else column for column in source.schema
    )
