"""Translate what tools write in MySQL's dialect into DuckDB's. The result is checked like any other statement."""

import re
from contextlib import suppress
from typing import Any, ClassVar

import sqlglot
from mysql_mimic.constants import INFO_SCHEMA
from sqlglot import exp
from sqlglot.dialects.mysql import MySQL
from sqlglot.errors import ErrorLevel

from fluvial.api.mysql.catalogue import DATABASE, system_table_name

_TEXT_OR_COMMENT = re.compile(r"'[^']*'|/\*.*?(?:\*/|\Z)|--[^\n]*", re.S)
_HEXADECIMAL = re.compile(rf"""\b[xX]'((?:[0-9a-fA-F]{{2}})*)'|"[^"]*"|`[^`]*`|{_TEXT_OR_COMMENT.pattern}""", re.S)
_ABOUT_THE_SERVER = re.compile(
    r"^\s*(set|show|use|begin|start|commit|rollback|kill)\b|^\s*desc(ribe)?\s+[\w.`]+[\s;]*$|@@|\binformation_schema\b"
    r"|\b(database|schema|version|user|current_user|connection_id)\s*\(\s*\)",
    re.I,
)


class ClientDialect(MySQL):
    """MySQL without backslash escapes, as the server announces, and with DuckDB's meaning of what tools never write."""

    DPIPE_IS_STRING_CONCAT = True
    INDEX_OFFSET = 1

    class Tokenizer(MySQL.Tokenizer):
        """Double quotes are for names."""

        QUOTES: ClassVar[Any] = ["'"]
        IDENTIFIERS: ClassVar[Any] = ["`", '"']
        STRING_ESCAPES: ClassVar[Any] = ["'"]


def decode_hexadecimal(statement: str) -> str:
    """Replace ``x'…'`` by its text. Connector/J writes parameters with quotes that way, which DuckDB would read as binary."""

    def decode(match: re.Match[str]) -> str:
        with suppress(UnicodeDecodeError):
            if match[1] is not None:
                return " '" + bytes.fromhex(match[1]).decode().replace("'", "''") + "'"
        return match[0]

    return _HEXADECIMAL.sub(decode, statement)


def is_about_the_server(statement: str) -> bool:
    """Return whether a statement is about the session or the catalogue, which DuckDB would refuse or describe as its own."""
    return _ABOUT_THE_SERVER.search(_TEXT_OR_COMMENT.sub(" ", statement)) is not None


def parse(statement: str) -> list[Any]:
    """Return the syntax tree of each statement in a text.

    Raises:
        SqlglotError: it is not MySQL.
    """
    trees = sqlglot.parse(statement, read=ClientDialect)
    return [tree for tree in trees if tree is not None and not isinstance(tree, exp.Semicolon)]


def to_duckdb(tree: Any) -> str:
    """Return a statement in DuckDB's dialect.

    Raises:
        SqlglotError: it has no equivalent.
    """
    tree = exp.paren(tree)  # so that the root can be replaced too
    for node in reversed(list(tree.walk())):
        if (translated := _translate(node)) is not node:
            node.replace(translated)
    return str(tree.this.sql("duckdb", unsupported_level=ErrorLevel.RAISE, comments=False))


def _translate(node: Any) -> Any:
    if isinstance(node, exp.Table | exp.Column) and (database := node.text("db").lower()) in (DATABASE, *INFO_SCHEMA):
        node.set("db", None)
        if isinstance(node, exp.Table) and database != DATABASE:
            node.set("alias", node.args.get("alias") or exp.TableAlias(this=node.this))
            node.set("this", exp.to_identifier(system_table_name(database, node.name), quoted=True))
    elif isinstance(node, exp.Collate):
        return node.this.copy()
    elif isinstance(node, exp.Anonymous) and node.name.upper() == "UNIX_TIMESTAMP":
        return _call("floor(epoch(CAST(x AS TIMESTAMPTZ)))::BIGINT", *node.expressions or [exp.CurrentTimestamp()])
    elif isinstance(node, exp.Anonymous) and node.name.upper() == "MAKEDATE" and len(node.expressions) == 2:
        return _call("(make_date(x, 1, 1) + CAST(y AS INTEGER) - 1)", *node.expressions)
    elif isinstance(node, exp.Upper | exp.Lower):  # MySQL converts numbers to text
        node.set("this", exp.cast(node.this, "text"))
    elif isinstance(node, exp.DayOfWeek):  # from 1 for Sunday
        return _call("(isodow(x) % 7 + 1)", node.this)
    elif isinstance(node, exp.Select) and node.args.get("having") and not node.args.get("group"):
        return node if node.find(exp.AggFunc) else _having_as_where(node)
    return node


def _call(template: str, *arguments: Any) -> Any:
    """Return an expression of DuckDB with arguments in place of x and y."""
    by_name = dict(zip("xy", arguments, strict=False))
    tree = sqlglot.parse_one(template, read="duckdb")
    return tree.transform(lambda node: by_name[node.name].copy() if isinstance(node, exp.Column) else node)


def _having_as_where(select: Any) -> Any:
    """MySQL allows HAVING without groups, as a condition on the result."""
    select = select.copy()
    selected = {column.alias.lower(): column.this for column in select.expressions if column.alias}

    def expand(node: Any) -> Any:
        is_alias = isinstance(node, exp.Column) and not node.table and node.name.lower() in selected
        return exp.paren(selected[node.name.lower()]) if is_alias else node

    return select.where(select.args.pop("having").this.transform(expand))
