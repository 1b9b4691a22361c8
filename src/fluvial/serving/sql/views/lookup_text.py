"""Recognizes lookups: statements that only select from one view by key, in DuckDB's dialect or in MySQL's.

    SELECT a, b AS c FROM view WHERE key = 'k' AND time >= '2026-03-01' ORDER BY time DESC LIMIT 10

A "shape" is a statement without its constants. Each shape is parsed once. Nothing here reports an error: a text that differs in
any way is no lookup, and DuckDB's parser reads it.

`key_lookups` answers a recognized statement without DuckDB, after checking its columns against the view.
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, NamedTuple

Dialect = Literal["duckdb", "mysql"]
Constant = str | int

MAX_LENGTH = 4_000
_CACHED_SHAPES = 1_000
_PLACEHOLDER = "\0"
_CONSTANT_OR_NAME = re.compile(r"""'((?:[^']|'')*)'|"[^"]*"|`[^`]*`|(?<![\w.])(-?[0-9]{1,38})(?![\w.])""")
_TOKEN = re.compile(
    r"""[ \t\r\n]*(?:"([^"]+)"(?!")|`([^`]+)`(?!`)|([A-Za-z_]\w*|[<>]=?(?![<>=])|=(?![<>=])|[,.()*;\0]))""", re.ASCII
)
# The words that one of the dialects does not read as the name of a column, or that would hide the next clause.
_RESERVED_WORDS = frozenset(
    """all analyse analyze and anti any array as asc asof asymmetric at authorization between binary both by case cast check
    collate collation column columns concurrently constraint create cross current_catalog current_date current_role
    current_schema current_time current_timestamp current_user default deferrable desc describe distinct div do dual else end
    except false fetch for foreign freeze from full generated glob group having ilike in initially inner intersect interval into
    is isnull join lambda lateral leading left like limit localtime localtimestamp map mod natural not notnull null offset on only
    or order outer overlaps pivot pivot_longer pivot_wider placing positional primary qualify references returning right select
    semi show similar some struct summarize symmetric table tablesample then to trailing true try_cast tuple union unique unpack
    unpivot using utc_date utc_time utc_timestamp variadic verbose when where window with xor""".split()  # noqa: SIM905
)
_OPERATORS = ("=", "<", "<=", ">", ">=")
_CONSTANT_TYPES = ("date", "timestamp", "timestamptz")
_MYSQL_DATABASE = "fluvial"


class ColumnCondition(NamedTuple):
    """A comparison of a column with constants, which are given by their indexes. Only ``=`` can have several, for ``IN``.

    ``constant_type`` is the word before a constant, such as ``date``; empty if there is none.
    """

    column: str
    operator: str
    constants: tuple[int, ...]
    constant_type: str = ""


@dataclass(frozen=True, slots=True, eq=False)
class Shape:
    """A statement without its constants. Names are in lower case.

    Attributes:
        columns: each with its alias, if it has one; none for ``*``.
        order: columns, and whether they descend.
        has_limit: whether the last constant is its ``LIMIT``.
    """

    view: str
    columns: tuple[tuple[str, str | None], ...]
    comparisons: tuple[ColumnCondition, ...]
    order: tuple[tuple[str, bool], ...]
    has_limit: bool


def parse_lookup(statement: str, dialect: Dialect) -> tuple[Shape, list[Constant]] | None:
    """Return the shape and the constants of a statement; None if it has another form."""
    if len(statement) > MAX_LENGTH or _PLACEHOLDER in statement:
        return None
    constants: list[Constant] = []

    def take_constant(match: re.Match[str]) -> str:
        text, number = match.groups()
        if text is None and number is None:
            return match[0]
        constants.append(int(number) if text is None else text.replace("''", "'"))
        return _PLACEHOLDER

    shape = _parse_shape(_CONSTANT_OR_NAME.sub(take_constant, statement), dialect)
    return None if shape is None else (shape, constants)


class _OtherFormError(Exception):
    """The text is no lookup."""


@lru_cache(_CACHED_SHAPES)
def _parse_shape(text: str, dialect: Dialect) -> Shape | None:
    try:
        return _Parser(text, dialect).parse()
    except _OtherFormError:
        return None


class _Parser:
    """Parses a statement whose constants are replaced by placeholders. Its methods raise `_OtherFormError` if it is no lookup."""

    def __init__(self, text: str, dialect: Dialect) -> None:
        self._dialect = dialect
        # The remaining tokens in reverse order, each with whether it was quoted.
        self._tokens: list[tuple[str, bool]] = []
        self._constants = 0
        self._qualifiers: set[str] = set()
        text = text.rstrip(" \t\r\n")
        at = 0
        while at < len(text):
            match = _TOKEN.match(text, at)
            if match is None or (match[2] and dialect != "mysql"):
                raise _OtherFormError
            self._tokens.append((match[1] or match[2] or match[3], not match[3]))
            at = match.end()
        self._tokens.reverse()

    def parse(self) -> Shape:
        columns = self._parse_columns() if self._take("select") else []
        self._require("from")
        view = self._parse_name().lower()
        if self._dialect == "mysql" and view == _MYSQL_DATABASE and self._take("."):
            view = self._parse_name().lower()
        alias = self._parse_alias() or view
        comparisons: list[ColumnCondition] = []
        while self._take("and" if comparisons else "where"):
            comparisons += self._parse_comparisons()
        order = self._parse_order() if self._take("order") else []
        has_limit = self._take("limit")
        if has_limit:
            self._parse_constant()
        self._take(";")
        if self._tokens or self._qualifiers - {alias.lower()}:
            raise _OtherFormError
        return Shape(view, tuple(columns), tuple(comparisons), tuple(order), has_limit)

    def _parse_columns(self) -> list[tuple[str, str | None]]:
        if self._take("*"):
            return []
        columns = [(self._parse_column(), self._parse_alias())]
        while self._take(","):
            columns.append((self._parse_column(), self._parse_alias()))
        return columns

    def _parse_comparisons(self) -> list[ColumnCondition]:
        column = self._parse_column()
        if self._take("in"):
            self._require("(")
            constants = [self._parse_constant()]
            while self._take(","):
                constants.append(self._parse_constant())
            self._require(")")
            return [ColumnCondition(column, "=", tuple(constants))]
        if self._take("between"):
            lower = self._parse_operand(column, ">=")
            self._require("and")
            return [lower, self._parse_operand(column, "<=")]
        for operator in _OPERATORS:
            if self._take(operator):
                return [self._parse_operand(column, operator)]
        raise _OtherFormError

    def _parse_operand(self, column: str, operator: str) -> ColumnCondition:
        constant_type = next(filter(self._take, _CONSTANT_TYPES), "")
        return ColumnCondition(column, operator, (self._parse_constant(),), constant_type)

    def _parse_order(self) -> list[tuple[str, bool]]:
        self._require("by")
        order: list[tuple[str, bool]] = []
        while not order or self._take(","):
            order.append((self._parse_column(), not self._take("asc") and self._take("desc")))
        return order

    def _parse_constant(self) -> int:
        self._require(_PLACEHOLDER)
        self._constants += 1
        return self._constants - 1

    def _parse_column(self) -> str:
        name = self._parse_name().lower()
        if not self._take("."):
            return name
        self._qualifiers.add(name)
        return self._parse_name().lower()

    def _parse_alias(self) -> str | None:
        return self._parse_name() if self._take("as") else None

    def _parse_name(self) -> str:
        text, is_quoted = self._tokens.pop() if self._tokens else ("", False)
        # Python and DuckDB differ in the case of other letters.
        if not text.isascii() or not (is_quoted or (text.isidentifier() and text.lower() not in _RESERVED_WORDS)):
            raise _OtherFormError
        return text

    def _take(self, word: str) -> bool:
        """Skip the next token if it is this keyword or sign."""
        is_next = bool(self._tokens) and not self._tokens[-1][1] and self._tokens[-1][0].lower() == word
        if is_next:
            self._tokens.pop()
        return is_next

    def _require(self, word: str) -> None:
        if not self._take(word):
            raise _OtherFormError
