"""The statements of one client: its variables, questions about the catalogue, and SQL."""

import asyncio
import re
from collections.abc import Mapping
from typing import Any

import pyarrow as pa
from mysql_mimic.errors import ErrorCode, MysqlError
from mysql_mimic.schema import show_statement_to_info_schema_query
from mysql_mimic.session import Session, mysql_function_mapping
from mysql_mimic.variable_processor import VariableProcessor
from mysql_mimic.variables import SYSTEM_VARIABLES, GlobalVariables, SessionVariables
from sqlglot import exp
from sqlglot.errors import SqlglotError

from fluvial import __version__
from fluvial.api.access import KeyCheck, ReadAccess
from fluvial.api.context import Api
from fluvial.api.mysql import dialect
from fluvial.api.mysql.catalogue import DATABASE, create_table, system_tables
from fluvial.api.mysql.stream import MAX_REQUEST_BYTES
from fluvial.api.problems import ApiError
from fluvial.api.statements import StatementRunner
from fluvial.declare.calendars import load_zone
from fluvial.errors import FluvialError
from fluvial.sql import Options
from fluvial.sql.errors import NotUnderstoodError
from fluvial.sql.statements import check_text

# Name: type, default, whether a client can set it.
_VARIABLES = SYSTEM_VARIABLES | {
    "max_read": (int, None, True),
    "max_allowed_packet": (int, MAX_REQUEST_BYTES, False),
    "sql_mode": (str, "NO_BACKSLASH_ESCAPES", False),
    "license": (str, "Apache-2.0", False),
    "version_comment": (str, f"fluvial {__version__}", False),
}
_ERROR_CODES = {
    "bad-sql": ErrorCode.PARSE_ERROR,
    "unauthenticated": ErrorCode.ACCESS_DENIED_ERROR,
    "forbidden": ErrorCode.ACCESS_DENIED_ERROR,
}
# SQLAlchemy recognizes a missing table by this code.
_NO_SUCH_TABLE = 1146
# Lists that tools ask for, and that are empty here.
_EMPTY_LISTS = {
    "WARNINGS",
    "ERRORS",
    "STATUS",
    "ENGINES",
    "PLUGINS",
    "CHARSET",
    "CHARACTER SET",
    "COLLATION",
    "TRIGGERS",
}
_PLACE = re.compile(r"^line \d+, column \d+: ")


class ClientSession(Session):  # type: ignore[misc]
    """Returns results as Arrow tables. ``sessions`` has all open ones by the ids of their connections."""

    def __init__(self, api: Api, statements: StatementRunner, sessions: Mapping[int, "ClientSession"]) -> None:
        super().__init__(SessionVariables(GlobalVariables(_VARIABLES)))
        self._api = api
        self._statements = statements
        self._sessions = sessions
        self._authorization: str | None = None
        self._running: asyncio.Future[Any] | None = None

    def log_in(self, key: str) -> None:
        """Use an API key for all statements.

        Raises:
            ApiError: it is invalid.
        """
        self._authorization = f"Bearer {key}"
        self._api.access_control.authorize(self._authorization)

    async def use(self, database: str) -> None:
        """Select the only database.

        Raises:
            MysqlError: another one is named.
        """
        if database.lower() != DATABASE:
            raise MysqlError(f"there is no database {database[:64]}; use {DATABASE}", ErrorCode.NO_DB_ERROR)

    async def execute(self, statement: str) -> pa.Table | None:
        """Return the result of a statement, if it has one. The API key is checked each time.

        Raises:
            MysqlError: the statement is refused or fails.
        """
        self.database = DATABASE
        try:
            check_text(statement)
            statement = dialect.decode_hexadecimal(statement)
            access = self._api.access_control.authorize(self._authorization)
            check_key = KeyCheck(access)
            async with self._api.entered():
                self._running = running = asyncio.ensure_future(self._answer(statement, access))
                try:
                    await asyncio.wait([running])
                finally:
                    running.cancel()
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

    async def _answer(self, statement: str, access: ReadAccess) -> pa.Table | None:
        if dialect.is_about_the_server(statement):
            return await self._answer_as_mysql(statement, access)
        try:
            return await self._select(statement, access)
        except ApiError as error:
            if not isinstance(error.__cause__, NotUnderstoodError):
                raise
            as_duckdb = error
        try:
            return await self._answer_as_mysql(statement, access)
        except SqlglotError:
            raise as_duckdb from None
        except ApiError as error:
            if not isinstance(error.__cause__, NotUnderstoodError):
                raise
            as_mysql = _PLACE.sub("", error.message)
            if as_mysql == _PLACE.sub("", as_duckdb.message):
                raise as_duckdb from None
            raise ApiError("bad-sql", f"as MySQL: {as_mysql}\nas DuckDB: {as_duckdb.message}") from None

    async def _answer_as_mysql(self, statement: str, access: ReadAccess) -> pa.Table | None:
        trees = await asyncio.to_thread(dialect.parse, statement)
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
            return await self._show_list(tree, access)
        # DuckDB has the current time itself.
        functions = {
            name: f for name, f in mysql_function_mapping(self).items() if not re.search("TIME|DATE|NOW", name)
        }
        with VariableProcessor(functions, self.variables, tree).set_variables():
            if isinstance(tree, exp.Set):
                self._set(tree)
                return None
            return await self._select_translated(tree, access)

    async def _select(
        self, statement: str, access: ReadAccess, tables: Mapping[str, pa.Table] | None = None
    ) -> pa.Table:
        zone, max_read = _zone_name(self.variables["time_zone"]), self.variables["max_read"]
        options = Options(zone, max_read, "SET max_read = {}", access.permissions, "plain", tables or {})
        rows, _ = await self._statements.run(statement, options, self.variables["sql_select_limit"])
        self._api.counts.rows.labels("sql").inc(len(rows))
        return rows

    async def _select_translated(self, tree: Any, access: ReadAccess) -> pa.Table:
        is_system = any(table.db and table.db.lower() != DATABASE for table in tree.find_all(exp.Table))
        tables = await self._api.in_thread(lambda: system_tables(self._schemas(access))) if is_system else None
        return await self._select(await asyncio.to_thread(dialect.to_duckdb, tree), access, tables)

    async def _show_list(self, show: Any, access: ReadAccess) -> pa.Table:
        kind, name = show.name.upper(), show.text("target").lower()
        if kind == "VARIABLES":
            pattern = show.text("like").strip("%").lower()
            variables = [(n, v) for n, v in self.variables.list() if pattern in n and v is not None]
            return pa.table({"Variable_name": [n for n, _ in variables], "Value": [str(v) for _, v in variables]})
        if kind in _EMPTY_LISTS:
            return pa.schema({"Name": pa.string(), "Value": pa.string()}).empty_table()
        if kind in ("CREATE TABLE", "COLUMNS"):
            schemas = await self._api.in_thread(self._schemas, access)
            if name not in schemas:
                raise ApiError("unknown-table", f"there is no table {name[:100]}", hint="SHOW TABLES lists them")
            if kind == "CREATE TABLE":
                return pa.table({"Table": [name], "Create Table": [create_table(name, schemas[name])]})
        return await self._select_translated(show_statement_to_info_schema_query(show, DATABASE), access)

    def _schemas(self, access: ReadAccess) -> dict[str, pa.Schema]:
        return self._statements.database.schemas(access.permissions)

    def _set(self, statement: Any) -> None:
        before = dict(self.variables.list())
        try:
            for item in statement.expressions:
                kind = item.text("kind").upper()
                if kind == "NAMES":
                    self._set_names(item)
                # Drivers add modes for writing, and choose how transactions are isolated. Neither applies here.
                elif kind != "TRANSACTION" and item.this.left.name.lower() != "sql_mode":
                    self._set_variable(item)
            load_zone(_zone_name(self.variables["time_zone"]))
            if any(not self.variables[f"character_set_{use}"].startswith("utf8") for use in ("client", "results")):
                raise ValueError("the character set must be utf8mb4")
            if any((self.variables[name] or 1) < 1 for name in ("max_read", "sql_select_limit")):
                raise ValueError("a number of rows must be positive")
        except (FluvialError, ValueError, KeyError, AttributeError) as error:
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


def _zone_name(time_zone: str) -> str:
    """Return the IANA name of a value of the variable ``time_zone``. Those of offsets have the opposite sign."""
    if offset := re.fullmatch(r"([+-]\d\d?):00", time_zone):
        return f"Etc/GMT{-int(offset[1]):+d}" if int(offset[1]) else "UTC"
    return "UTC" if time_zone.upper() in ("SYSTEM", "UTC") else time_zone
