"""Reads the statements that describe tables: ``CREATE TABLE``, and the others that ``pg_dump --schema-only`` writes around it.

``CREATE TYPE``, ``CREATE INDEX`` and ``ALTER TABLE`` add types and constraints, and statements of administration are skipped.
Each table is collected as a draft, whose types and expressions are still tokens, until the whole text has been read.
"""

import re

from fluvial.stream_apps.declare.sql.column_types import NamedTypes, expand_named_types, read_column_type
from fluvial.stream_apps.declare.sql.columns import accept_identity, read_default, read_table_constraint
from fluvial.stream_apps.declare.sql.definitions import SqlTable, check_name, check_topic_name
from fluvial.stream_apps.declare.sql.habits import STATEMENT_HABITS, refuse_habit
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.declare.sql.table_drafts import TableDraft
from fluvial.stream_apps.declare.sql.tables import finish_table, read_table
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token

_TABLE_HINT = "write CREATE TABLE name (…)"
_TYPE_HINT = "write CREATE TYPE name AS ENUM ('first', 'second')"
_CREATE_TABLE = ("CREATE TABLE", "CREATE OR REPLACE TABLE", "CREATE UNLOGGED TABLE")
_DUMP_SETTINGS = (
    r"\w+_TIMEOUT|CLIENT_ENCODING|STANDARD_CONFORMING_STRINGS|CHECK_FUNCTION_BODIES|XMLOPTION|CLIENT_MIN_MESSAGES"
    r"|ROW_SECURITY|SEARCH_PATH|DEFAULT_(TABLESPACE|TABLE_ACCESS_METHOD|WITH_OIDS)"
)
# These concern the administration of a database, and not which rows a table has.
_WITHOUT_EFFECT = re.compile(
    rf"(SET ({_DUMP_SETTINGS})|SELECT PG_CATALOG \. SET_CONFIG \( 'SEARCH_PATH'|COMMENT ON|GRANT|REVOKE"
    r"|CREATE (EXTENSION|SCHEMA|SEQUENCE|PUBLICATION|STATISTICS)|ALTER (SEQUENCE|PUBLICATION|DEFAULT PRIVILEGES)"
    r"|ALTER (?!TABLE .* (,|ADD|SET DEFAULT) ).* (OWNER TO|REPLICA IDENTITY|CLUSTER ON|SET (STATISTICS|STORAGE|COMPRESSION))"
    r"|ALTER INDEX .* ATTACH) "
)
_LONGEST_PATTERN_TOKENS = 32


class TableStatements:
    """The tables and types of one text. Only `finish` resolves them, so a type may follow the table that has it."""

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor
        self._drafts: list[TableDraft] = []
        self._types: dict[str, str | None] = {}

    @property
    def named_types(self) -> NamedTypes:
        """The named types that it has read so far."""
        return self._types

    def read_next(self) -> bool:
        """Read the next statement if it is about tables or types, or has no effect. Return whether it was read.

        Raises:
            PipelineError: it is invalid.
        """
        cursor = self._cursor
        if any(map(cursor.accept, _CREATE_TABLE)):
            self._read_table()
        elif cursor.is_at("\\ RESTRICT", "\\ UNRESTRICT"):  # commands of psql end with their line
            line = cursor.peek().location.line
            while cursor.peek().location.line == line and not cursor.is_at_end:
                cursor.take()
        elif _WITHOUT_EFFECT.match(self._preview()):
            cursor.take_until("CREATE TABLE", "CREATE MATERIALIZED", "CREATE VIEW", "CREATE OR")
        elif cursor.is_at("CREATE TYPE", "CREATE DOMAIN"):
            self._read_type()
        elif cursor.is_at("CREATE INDEX", "CREATE UNIQUE INDEX"):
            self._read_index()
        elif cursor.is_at("ALTER TABLE"):
            self._read_alteration()
        else:
            return False
        return True

    def finish(self) -> list[SqlTable]:
        """Return the tables. They are only valid if the cursor has no problems."""
        return [finish_table(self._cursor, draft, self._types) for draft in self._drafts]

    def expand_types(self, sql: str) -> str:
        """Return a query in which the names of ``CREATE TYPE`` are replaced by their definitions."""
        return expand_named_types(sql, self._types)

    def _preview(self) -> str:
        words = "".join(f"{self._cursor.peek(distance).word} " for distance in range(_LONGEST_PATTERN_TOKENS))
        return words.partition(" ; ")[0] + " "

    def _read_table(self) -> None:
        cursor = self._cursor
        cursor.accept("IF NOT EXISTS")
        *schemas, name = cursor.take_path(_TABLE_HINT)
        with cursor.problems.collect():
            if schemas and [schema.name.lower() for schema in schemas] != ["public"]:
                schemas[0].location.refuse("tables and views have no schema", f"write {schemas[-1].name}_{name.name}")
        with cursor.problems.collect():
            check_name(name.name, name.location)
            check_topic_name(name.name, name.location)
        self._drafts.append(TableDraft(name))
        read_table(cursor, self._drafts[-1])

    def _read_type(self) -> None:
        cursor = self._cursor
        start = cursor.take()
        is_domain = cursor.take().word == "DOMAIN"
        cursor.accept("IF NOT EXISTS")
        name = cursor.take_path(_TYPE_HINT)[-1]
        if name.name.lower() in self._types:
            name.location.refuse(f"two types are named {name.name}", "rename one")
        self._types[name.name.lower()] = None
        if is_domain:
            hint = f"remove it, and write its type and constraints in the columns of type {name.text}"
            start.location.refuse("CREATE DOMAIN is not supported here", hint)
        cursor.expect("AS", _TYPE_HINT)
        if cursor.is_at("("):
            cursor.refuse_next("a type", "write AS STRUCT(…)")
        tokens = cursor.take_until("CREATE") or cursor.refuse_next("a type", _TYPE_HINT)
        column_type = read_column_type(tokens, cursor.text_of(tokens), self._types)
        if column_type and (column_type.time_digits is not None or column_type.max_length or column_type.warning):
            tokens[0].location.refuse("a named type cannot have a length or precision", "write it in the columns")
        self._types[name.name.lower()] = column_type.name if column_type else None
        cursor.expect(";", "end the statement before this with a semicolon")

    def _read_index(self) -> None:
        """Read ``CREATE INDEX``. It has no effect, but a unique index is noted as a constraint that is not enforced."""
        cursor = self._cursor
        start = cursor.peek()
        unique = cursor.peek(1) if cursor.peek(1).word == "UNIQUE" else None
        cursor.take_until("ON")
        cursor.expect("ON", "remove the index")
        cursor.accept("ONLY")
        draft = self._find_draft(cursor.take_path("remove the index")[-1])
        if draft is None:
            start.location.refuse(
                "CREATE INDEX is only accepted after its table, where it has no effect",
                "choose how a view is looked up: CREATE MATERIALIZED VIEW name WITH (key = '…') AS …",
            )
        cursor.take_until("(")
        parts = cursor.take_parenthesized("remove the index")
        cursor.take_until("CREATE")
        if unique:
            draft.add_unique_index(unique, parts)

    def _read_alteration(self) -> None:
        cursor = self._cursor
        start = cursor.peek()
        if not re.search(
            r" ADD (CONSTRAINT|PRIMARY|CHECK|UNIQUE|FOREIGN|GENERATED|KEY|INDEX) | SET DEFAULT | ATTACH ",
            self._preview(),
        ):
            refuse_habit(cursor, STATEMENT_HABITS)
        for phrase in ("ALTER TABLE", "IF EXISTS", "ONLY"):
            cursor.accept(phrase)
        name = cursor.take_path(_TABLE_HINT)[-1]
        draft = self._find_draft(name)
        if draft is None:
            name.location.refuse(f"no table {name.name} is created before this", "move it behind its CREATE TABLE")
        if cursor.accept("ATTACH PARTITION"):
            partition = cursor.take_path(_TABLE_HINT)[-1].name
            hint = f"remove this statement and the table {partition}: all rows are in {name.name}"
            start.location.refuse("a table has no other tables as its partitions", hint)
        self._read_action(draft)
        while cursor.accept(","):
            self._read_action(draft)
        cursor.expect(";", "edit the CREATE TABLE instead")

    def _read_action(self, draft: TableDraft) -> None:
        cursor = self._cursor
        if cursor.accept("ADD") and read_table_constraint(cursor, draft):
            return
        cursor.expect("ALTER", "edit the CREATE TABLE instead")
        cursor.accept("COLUMN")
        name = cursor.take_name("name a column")
        if name.name.lower() in draft.unclear_names and not draft.find_column(name.name):
            cursor.take_until(",")
            return
        column = draft.find_column(find_column(name.name, [one.name.name for one in draft.columns], name.location))
        assert column is not None
        if cursor.accept("SET DEFAULT"):
            column.default = read_default(cursor)
        elif not (cursor.accept("ADD") and accept_identity(cursor, column)):
            cursor.refuse_next("SET DEFAULT", "edit the CREATE TABLE instead")

    def _find_draft(self, name: Token) -> TableDraft | None:
        return next((draft for draft in reversed(self._drafts) if draft.name.name.lower() == name.name.lower()), None)
