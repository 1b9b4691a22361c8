"""Parses the statements of MySQL clients with sqlglot, for `translation` to turn them into DuckDB's SQL.

The dialect is MySQL's, extended by DuckDB's own functions and most of its clauses. The module also decodes hexadecimal strings,
and recognizes statements about the session or the catalogue.
"""

import logging
import re
from contextlib import suppress
from typing import Any, ClassVar

import sqlglot
from sqlglot import exp
from sqlglot.dialects.mysql import MySQL
from sqlglot.errors import ParseError
from sqlglot.parsers.mysql import MySQLParser
from sqlglot.tokenizer_core import TokenType

from fluvial.base.formats.quoting import quote_text

# The key in the ``meta`` of a selected expression that has its text.
SOURCE_TEXT = "source_text"
# The key in the ``meta`` of an expression in a form that only DuckDB has, which keeps its meaning.
NATIVE = "native"

# The functions of MySQL that sqlglot translates. All others keep their names and arguments: it would read DuckDB's functions as
# those of other systems.
_LEFT_TO_SQLGLOT = frozenset({
    "AVG", "BIT_AND", "BIT_OR", "BIT_XOR", "COUNT", "CURDATE", "CURRENT_DATE", "DATE", "IF", "INSERT",
    "INSTR", "ISNULL", "JSON_ARRAYAGG", "LOCATE", "MAKETIME", "MAX", "MIN", "MOD", "RAND", "REGEXP_INSTR", "REGEXP_LIKE", "SHA",
    "SHA2", "SPACE", "STD", "STDDEV", "STDDEV_POP", "STDDEV_SAMP", "SUM", "VARIANCE", "VAR_POP", "VAR_SAMP",
})  # fmt: skip
_TEXT_OR_COMMENT = re.compile(r"'[^']*'|/\*.*?(?:\*/|\Z)|--[^\n]*", re.S)
_HEXADECIMAL = re.compile(rf"""\b[xX]'((?:[0-9a-fA-F]{{2}})*)'|"[^"]*"|`[^`]*`|{_TEXT_OR_COMMENT.pattern}""", re.S)
_COLUMN_NUMBER = re.compile(r"^[^#\n]*#\d", re.M)
_ABOUT_THE_SERVER = re.compile(
    r"^\s*(set|show|use|begin|start|commit|rollback|kill)\b|^\s*desc(ribe)?\s+[\w.`]+[\s;]*$|@@|\binformation_schema\b"
    r"|\b(database|schema|version|user|current_user|connection_id)\s*\(\s*\)",
    re.I,
)

# sqlglot logs statements that it does not understand, with any password in them.
logging.getLogger("sqlglot").disabled = True


class ClientDialect(MySQL):
    """MySQL's dialect without backslash escapes, as the server announces it.

    Syntax that MySQL tools never write, such as ``||`` and double quotes, has DuckDB's meaning.
    """

    DPIPE_IS_STRING_CONCAT = True
    INDEX_OFFSET = 1

    class Tokenizer(MySQL.Tokenizer):
        """Double quotes are for names."""

        DASH_COMMENT_REQUIRES_BOUNDARY = False
        QUOTES: ClassVar[Any] = ["'"]
        IDENTIFIERS: ClassVar[Any] = ["`", '"']
        STRING_ESCAPES: ClassVar[Any] = ["'"]
        KEYWORDS: ClassVar[Any] = MySQL.Tokenizer.KEYWORDS | {
            "TIMESTAMP": TokenType.TIMESTAMP,
            "INT8": TokenType.BIGINT,
            "POSITIONAL": TokenType.POSITIONAL,
        }

    class Parser(MySQLParser):
        """Accepts DuckDB's casts and joins, and notes `NATIVE` and `SOURCE_TEXT`. The ANTI of an ANTI JOIN is not an alias."""

        FUNCTIONS: ClassVar[Any] = {name: f for name, f in MySQLParser.FUNCTIONS.items() if name in _LEFT_TO_SQLGLOT}
        FUNCTION_PARSERS: ClassVar[Any] = {
            name: parser
            for name, parser in MySQLParser.FUNCTION_PARSERS.items()
            if name not in (*exp.ArgMax.sql_names(), *exp.ArgMin.sql_names())
        } | {"TRIM": lambda self: self._parse_either_trim()}
        COLUMN_OPERATORS: ClassVar[Any] = MySQLParser.COLUMN_OPERATORS | {
            TokenType.DCOLON: lambda _, this, to: _mark_native(exp.Cast(this=this, to=to))
        }
        TABLE_ALIAS_TOKENS: ClassVar[Any] = MySQLParser.TABLE_ALIAS_TOKENS - {TokenType.ANTI, TokenType.SEMI}

        def _parse_interval(self, *arguments: Any, **named: Any) -> Any:
            interval = super()._parse_interval(*arguments, **named)
            has_unit_in_text = isinstance(interval, exp.Interval) and self._prev.token_type == TokenType.STRING
            return _mark_native(interval) if has_unit_in_text else interval

        def _parse_join(self, *arguments: Any, **named: Any) -> Any:
            # In SET a = (SELECT 1), b = 2, as Rust's SQLx sends it, the comma would be read as a join.
            is_set = self._tokens[0].token_type == TokenType.SET
            return None if is_set else super()._parse_join(*arguments, **named)

        def _parse_bitwise(self) -> Any:
            # MySQL's parser would leave || to be read as OR.
            expression = super()._parse_bitwise()
            while self._match(TokenType.DPIPE):
                expression = self.expression(exp.DPipe(this=expression, expression=super()._parse_bitwise()))
            return expression

        def _parse_either_trim(self) -> Any:
            first = self._index
            trim = self._parse_trim()
            has_from = any(token.token_type == TokenType.FROM for token in self._tokens[first : self._index])
            return trim if has_from else _mark_native(trim)

        def _parse_expression(self) -> Any:
            first = self._curr
            expression = super()._parse_expression()
            if expression is not None:
                expression.meta[SOURCE_TEXT] = self._find_sql(first, self._prev)
            return expression


def _mark_native(node: Any) -> Any:
    node.meta[NATIVE] = True
    return node


def decode_hexadecimal(statement: str) -> str:
    """Replace ``x'…'`` by its text. Connector/J writes parameters with quotes that way, which DuckDB would read as binary."""

    def decode(match: re.Match[str]) -> str:
        with suppress(UnicodeDecodeError):
            if match[1] is not None:
                return " " + quote_text(bytes.fromhex(match[1]).decode())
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
    if _COLUMN_NUMBER.search(_HEXADECIMAL.sub(" ", statement)):
        raise ParseError("# and a digit is a column of DuckDB; a comment needs a space after #")
    trees = sqlglot.parse(statement, read=ClientDialect)
    return [tree for tree in trees if tree is not None and not isinstance(tree, exp.Semicolon)]
