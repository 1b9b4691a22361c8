"""Executes the statements of one MySQL client, and keeps its session variables.

SET, USE, KILL, transactions and some SHOW statements are answered here. A lookup is read directly. Other queries are translated
from MySQL's dialect and run by DuckDB, through the API's `StatementRunner`. A statement that is not valid in MySQL's dialect is
tried in DuckDB's. A "slot" is one of the places for statements that run at the same time.
"""

import asyncio
import math
import re
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa
from mysql_mimic.errors import ErrorCode, MysqlError
from mysql_mimic.schema import show_statement_to_info_schema_query
from mysql_mimic.session import Session, mysql_function_mapping
from mysql_mimic.variable_processor import VariableProcessor
from mysql_mimic.variables import GlobalVariables, SessionVariables
from sqlglot import exp
from sqlglot.errors import SqlglotError

from fluvial.errors import FluvialError
from fluvial.serving.api.access import KeyCheck, ReadAccess
from fluvial.serving.api.context import Api
from fluvial.serving.api.mysql import dialect, translation
from fluvial.serving.api.mysql.catalogue import DATABASE, create_table, system_tables
from fluvial.serving.api.mysql.variables import VARIABLES
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.result_budget import Reservation
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.sql import Options
from fluvial.serving.sql.errors import NotUnderstoodError
from fluvial.serving.sql.statements import check_text
from fluvial.serving.sql.zones import duckdb_zone

# How often a running statement checks that its client is still there.
WATCH_SECONDS = 0.2
# Translating a longer text takes a slot, as running it does. Short ones, such as KILL, must not wait for one.
SHORT_STATEMENT_LENGTH = 2_000

_ERROR_CODES = {
    "bad-sql": ErrorCode.PARSE_ERROR,
    "unauthenticated": ErrorCode.ACCESS_DENIED_ERROR,
    "forbidden": ErrorCode.ACCESS_DENIED_ERROR,
}
# SQLAlchemy recognizes a missing table by this code.
_NO_SUCH_TABLE = 1146
# Lists that tools ask for, and that are empty here.
_EMPTY_LISTS = {
    "ERRORS",
    "STATUS",
    "ENGINES",
    "PLUGINS",
    "CHARSET",
    "CHARACTER SET",
    "COLLATION",
    "TRIGGERS",
}
_ONLY_DUCKDB = (
    "the statement is not valid in MySQL's dialect, so it has DuckDB's functions and order of nulls; "
    "SET sql_dialect = 'duckdb' selects these for all statements"
)
_WARNINGS = pa.schema({"Level": pa.string(), "Code": pa.int64(), "Message": pa.string()})


@dataclass(frozen=True, slots=True)
class _Call:
    """A statement as the client has sent it, what it may read, and the memory of its result."""

    statement: str
    access: ReadAccess
    reservation: Reservation


class ClientSession(Session):  # type: ignore[misc]
    """The session of one connection. ``sessions`` has all open sessions by the ids of their connections, for KILL."""

    def __init__(self, api: Api, statements: StatementRunner, sessions: Mapping[int, "ClientSession"]) -> None:
        super().__init__(SessionVariables(GlobalVariables(VARIABLES)))
        self._api = api
        self._statements = statements
        self._sessions = sessions
        self._authorization: str | None = None
        self._running: asyncio.Future[Any] | None = None
        self.key_name: str | None = None
        self.warnings: list[str] = []
        self._previous_warnings: list[str] = []

    def log_in(self, key: str) -> None:
        """Use an API key for all statements. An empty text is no key.

        Raises:
            ApiError: it is invalid.
        """
        self._authorization = f"Bearer {key}" if key else None
        self._api.access_control.identify(self._authorization)

    async def use(self, database: str) -> None:
        """Select the only database.

        Raises:
            MysqlError: another one is named.
        """
        if database.lower() != DATABASE:
            raise MysqlError(f"there is no database {database[:64]}; use {DATABASE}", ErrorCode.NO_DB_ERROR)

    async def execute(self, statement: str, until_sent: ExitStack) -> pa.Table | None:
        """Return the result of a statement, if it has one. The API key is checked each time.

        The result counts against the memory budget until the caller closes ``until_sent``.

        Raises:
            MysqlError: the statement is refused or fails.
            ConnectionClosed: the client has left, and the statement was stopped.
        """
        self.database = DATABASE
        self._previous_warnings = self.warnings
        self.warnings = []
        try:
            access = self._api.access_control.identify(self._authorization)
            check_key = KeyCheck(access)
            check_text(statement)
            await self._keep_to_rate(access)
            self.key_name = self._api.access_control.key_name(access)
            if (found := await self._look_up(statement, access)) is not None:
                return found
            reservation = self._statements.results.open(self.key_name)
            call = _Call(dialect.decode_hexadecimal(statement), access, until_sent.enter_context(reservation))
            with self._api.capacity.open(self.key_name, is_scan=True):
                self._running = running = asyncio.ensure_future(self._answer(call))
                try:
                    while not (await asyncio.wait([running], timeout=WATCH_SECONDS))[0]:
                        self.connection.stream.check_connected()
                finally:
                    running.cancel()
                    self._running = None  # an idle connection must not keep its last result
            if running.cancelled():
                raise MysqlError("the statement was cancelled", ErrorCode.SESSION_WAS_KILLED)
            rows: pa.Table | None = running.result()
            check_key()
        except FluvialError as error:
            kind = error.kind if isinstance(error, ApiError) else "bad-sql"
            code = _NO_SUCH_TABLE if kind == "unknown-table" else _ERROR_CODES.get(kind, ErrorCode.UNKNOWN_ERROR)
            raise MysqlError(str(error), code) from None
        except (SqlglotError, RecursionError) as error:
            message = re.sub(r"\x1b\[\d+m", "", str(error))[:500]
            raise MysqlError(f"the statement is not understood: {message}", ErrorCode.PARSE_ERROR) from None
        return rows

    async def _keep_to_rate(self, access: ReadAccess) -> None:
        """Delay a statement that exceeds the key's rate. Drivers send several when they connect, and do not retry."""
        latest = time.monotonic() + self._statements.database.settings.wait_seconds
        while True:
            try:
                self._api.access_control.count_request(access.grant)
            except ApiError as error:
                delay = error.retry_after_seconds or math.inf
                if time.monotonic() + delay > latest:
                    raise
            else:
                return
            await asyncio.sleep(delay)
            self.connection.stream.check_connected()

    async def _look_up(self, statement: str, access: ReadAccess) -> pa.Table | None:
        """Return the rows of a statement if it is a lookup by key, and otherwise None."""
        rows = await self._statements.look_up(
            statement,
            self._list_options(access),
            self.variables["sql_select_limit"],
            self._api.capacity.lookups.slot(self.key_name),
            self.variables["sql_dialect"],
        )
        if rows is None:
            return None
        self._api.counts.rows.labels("sql").inc(len(rows))
        return pa.Table.from_batches([rows.to_batch()])

    def _list_options(self, access: ReadAccess) -> Options:
        return Options(
            zone=_zone_name(self.variables["time_zone"]),
            zone_option="SET time_zone = '{}'",
            max_read=self.variables["max_read"],
            max_read_option="SET max_read = {}",
            permissions=access.permissions,
            types="decimals",
            warn=self.warnings.append,
        )

    async def _answer(self, call: _Call) -> pa.Table | None:
        if dialect.is_about_the_server(call.statement):
            return await self._answer_as_mysql(call)
        if self.variables["sql_dialect"] == "duckdb":
            return await self._select(translation.Translation(call.statement), call)
        try:
            return await self._answer_as_mysql(call)
        except SqlglotError, RecursionError:
            as_mysql = None
        except ApiError as error:
            if not isinstance(error.__cause__, NotUnderstoodError):
                raise
            as_mysql = error.__cause__.problem
        # It has no meaning in MySQL's dialect, so DuckDB's is its only one.
        try:
            rows = await self._select(translation.Translation(call.statement), call)
        except ApiError as error:
            if not isinstance(error.__cause__, NotUnderstoodError) or as_mysql in (None, error.__cause__.problem):
                raise
            raise ApiError("bad-sql", f"as MySQL: {as_mysql}\nas DuckDB: {error.message}") from None
        self.warnings.append(_ONLY_DUCKDB)
        return rows

    async def _in_thread[T](self, call: _Call, work: Callable[[], T]) -> T:
        is_short = len(call.statement) <= SHORT_STATEMENT_LENGTH
        async with nullcontext() if is_short else self._statements.queue.slot(call.reservation.key):
            return await asyncio.to_thread(work)

    async def _answer_as_mysql(self, call: _Call) -> pa.Table | None:
        trees = await self._in_thread(call, lambda: dialect.parse(call.statement))
        if len(trees) != 1:
            raise MysqlError(f"{len(trees)} statements were given; send one at a time", ErrorCode.PARSE_ERROR)
        [tree] = trees
        if isinstance(tree, exp.Transaction | exp.Commit | exp.Rollback):
            return None
        if isinstance(tree, exp.Use):
            await self.use(tree.this.name)
            return None
        if isinstance(tree, exp.Kill):
            self._cancel(tree.this.name)
            return None
        if isinstance(tree, exp.Describe) and isinstance(tree.this, exp.Table):
            tree = exp.Show(this="COLUMNS", target=exp.to_identifier(tree.this.name))
        if isinstance(tree, exp.Show):
            return await self._show_list(tree, call)
        # DuckDB has the current time itself.
        functions = {
            name: f for name, f in mysql_function_mapping(self).items() if not re.search("TIME|DATE|NOW", name)
        }
        with VariableProcessor(functions, self.variables, tree).set_variables():
            if isinstance(tree, exp.Set):
                self._set(tree)
                return None
            return await self._select_translated(tree, call)

    async def _select(
        self, translated: translation.Translation, call: _Call, tables: Mapping[str, pa.Table] | None = None
    ) -> pa.Table:
        options = replace(
            self._list_options(call.access),
            tables=tables or {},
            timeout_seconds=(translated.timeout_ms or self.variables["max_execution_time"] or math.inf) / 1_000,
            macros=translated.macros,
        )
        max_rows = self.variables["sql_select_limit"]
        rows, _ = await self._statements.run(translated.statement, options, call.reservation, max_rows)
        self._api.counts.rows.labels("sql").inc(len(rows))
        return rows

    async def _select_translated(self, tree: Any, call: _Call) -> pa.Table:
        is_system = any(table.db and table.db.lower() != DATABASE for table in tree.find_all(exp.Table))
        tables = system_tables(await self._read_schemas(call.access)) if is_system else None
        translate = translation.to_duckdb if self.variables["sql_dialect"] == "mysql" else translation.rename_tables
        return await self._select(await self._in_thread(call, lambda: translate(tree)), call, tables)

    async def _show_list(self, show: Any, call: _Call) -> pa.Table:
        kind, name = show.name.upper(), show.text("target").lower()
        if kind == "VARIABLES":
            pattern = show.text("like").strip("%").lower()
            variables = [(n, v) for n, v in self.variables.list() if pattern in n and v is not None]
            return pa.table({"Variable_name": [n for n, _ in variables], "Value": [str(v) for _, v in variables]})
        if kind == "WARNINGS":
            warning = {"Level": "Warning", "Code": int(ErrorCode.UNKNOWN_ERROR)}
            return pa.Table.from_pylist([warning | {"Message": text} for text in self._previous_warnings], _WARNINGS)
        if kind in _EMPTY_LISTS:
            return pa.schema({"Name": pa.string(), "Value": pa.string()}).empty_table()
        if kind in ("CREATE TABLE", "COLUMNS"):
            schemas = await self._read_schemas(call.access)
            if name not in schemas:
                raise ApiError("unknown-table", f"there is no table {name[:100]}", hint="SHOW TABLES lists them")
            if kind == "CREATE TABLE":
                return pa.table({"Table": [name], "Create Table": [create_table(name, schemas[name])]})
        query = show_statement_to_info_schema_query(show, DATABASE)
        for column in query.find_all(exp.Column):
            if column.name == "data_type":  # it lacks the digits of a decimal
                column.set("this", exp.to_identifier("column_type"))
        return await self._select_translated(query, call)

    async def _read_schemas(self, access: ReadAccess) -> dict[str, pa.Schema]:
        return await self._api.capacity.queries.run(
            self.key_name, self._statements.database.schemas, access.permissions
        )

    def _set(self, statement: Any) -> None:
        """Execute a SET statement. If a value is invalid, all variables keep their values."""
        before = dict(self.variables.list())
        try:
            for item in statement.expressions:
                kind = item.text("kind").upper()
                if kind == "NAMES":
                    self._set_names(item)
                # Drivers add modes for writing, and choose how transactions are isolated. Neither applies here.
                elif kind != "TRANSACTION" and item.this.left.name.lower() != "sql_mode":
                    self._set_variable(item)
            if (zone := _zone_name(self.variables["time_zone"])) is not None:
                duckdb_zone(zone)
            self._statements.check_max_read(self.variables["max_read"])
            if self.variables["sql_dialect"] not in ("mysql", "duckdb"):
                raise ValueError("sql_dialect must be 'mysql' or 'duckdb'")
            if self.variables["max_execution_time"] < 0:
                raise ValueError("max_execution_time must be a number of milliseconds, or 0")
            if any(not self.variables[f"character_set_{use}"].startswith("utf8") for use in ("client", "results")):
                raise ValueError("the character set must be utf8mb4")
            if any((self.variables[name] or 1) < 1 for name in ("max_read", "sql_select_limit")):
                raise ValueError("a number of rows must be positive")
        except (FluvialError, ValueError, TypeError, KeyError, AttributeError) as error:
            for name, value in before.items():
                self.variables.set(name, value, force=True)
            raise MysqlError(f"cannot set that: {error}", ErrorCode.WRONG_VALUE_FOR_VAR) from None

    def _cancel(self, connection_id: str) -> None:
        """Cancel the statement of a connection with the same API key, as drivers do for their users."""
        other = self._sessions.get(int(connection_id)) if connection_id.isdecimal() else None
        if other is None or other._authorization != self._authorization:
            raise MysqlError(f"the API key has no connection {connection_id[:20]}")
        if other._running is not None:
            other._running.cancel()


def _zone_name(time_zone: str) -> str | None:
    """Return the zone of a value of the variable ``time_zone``; None if the views of each statement decide."""
    if offset := re.fullmatch(r"([+-])(\d:\d\d)", time_zone):
        return f"{offset[1]}0{offset[2]}"
    return {"SYSTEM": None, "UTC": "UTC"}.get(time_zone.upper(), time_zone)
