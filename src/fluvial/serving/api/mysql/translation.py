"""Translate a statement in MySQL's dialect into DuckDB's. The result is checked like any other statement.

``SELECT WEEKDAY(t) FROM fluvial.a ORDER BY n LIMIT 5, 5`` becomes
``SELECT MYSQL_WEEKDAY(t) AS "WEEKDAY(t)" FROM a ORDER BY n NULLS FIRST, 1 LIMIT 5 OFFSET 5``.

The sqlglot tree is rewritten from its leaves up. Functions that differ in DuckDB become calls of the macros in `functions`. Nodes
that the parser has marked as `NATIVE` are in DuckDB's own syntax, and stay unchanged.
"""

import re
from dataclasses import dataclass
from functools import reduce
from typing import Any

from mysql_mimic.constants import INFO_SCHEMA
from sqlglot import exp
from sqlglot.errors import ErrorLevel

from fluvial.serving.api.mysql.catalogue import DATABASE, system_table_name
from fluvial.serving.api.mysql.dialect import NATIVE, SOURCE_TEXT
from fluvial.serving.api.mysql.functions import PREFIX, UNITS, create_macros, has_macro
from fluvial.serving.sql.errors import StatementError

# MySQL has no OFFSET without LIMIT, so tools write a limit above this one.
_GREATEST_LIMIT = 2**62
_SYNONYMS = {
    "ucase": "upper",
    "lcase": "lower",
    "octet_length": "length",
    "character_length": "char_length",
    "current_timestamp": "now",
    "localtime": "now",
    "localtimestamp": "now",
    "sysdate": "now",
    "current_time": "curtime",
}
# The specifiers of DATE_FORMAT, as those of strftime or as a macro with further arguments.
_SPECIFIERS = {f"%{letter}": f"%{letter}" for letter in "abdfHIjmpSUwYy%"} | {
    "%c": "%-m", "%e": "%-d", "%h": "%I", "%i": "%M", "%k": "%-H", "%l": "%-I", "%M": "%B", "%r": "%I:%M:%S %p",
    "%s": "%S", "%T": "%H:%M:%S", "%v": "%V", "%W": "%A", "%x": "%G",
}  # fmt: skip
_COMPUTED_SPECIFIERS: dict[str, tuple[str, list[int]]] = {
    "%D": ("format_ordinal", []),
    "%u": ("format_week", [1]),
    "%V": ("format_week", [2]),
    "%X": ("format_week_year", [2]),
}


@dataclass(frozen=True, slots=True)
class Translation:
    """A statement in DuckDB's dialect, the DDL of the macros that it calls, and its MAX_EXECUTION_TIME hint, or 0."""

    statement: str
    macros: str = ""
    timeout_ms: int = 0


def to_duckdb(tree: Any) -> Translation:
    """Translate a syntax tree from `fluvial.serving.api.mysql.dialect.parse`. The tree is modified in place.

    Raises:
        SqlglotError: it has no equivalent.
        StatementError: it is valid in MySQL, but would get another value here.
    """
    hints = " ".join(hint.pop().sql() for hint in list(tree.find_all(exp.Hint)))
    timeout = re.search(r"MAX_EXECUTION_TIME\s*\(\s*(\d{1,10})\s*\)", hints, re.I)
    written = [column.meta.get(SOURCE_TEXT) for column in _result_columns(tree)]
    root = exp.paren(tree, copy=False)  # so that the statement itself can be replaced too
    for node in reversed(list(tree.walk())):
        # A translation may adopt the node, so its place is noted first.
        parent = node.parent
        key = node.arg_key
        index = node.index
        if (translated := _translate_clause(_translate_value(node))) is not node:
            parent.set(key, translated, index)
    _name_columns(root.this, written)
    _break_ties(root.this)
    macros = create_macros(call.name for call in root.find_all(exp.Anonymous))
    return Translation(_generate(root.this), macros, int(timeout[1]) if timeout else 0)


def rename_tables(tree: Any) -> Translation:
    """Translate only the names of tables, for a statement about the server on a connection with DuckDB's dialect."""
    for node in list(tree.find_all(exp.Table, exp.Column)):
        _translate_clause(node)
    return Translation(_generate(tree))


def _generate(tree: Any) -> str:
    return str(tree.sql("duckdb", unsupported_level=ErrorLevel.RAISE, comments=False))


def _result_columns(tree: Any) -> list[Any]:
    return list(tree.selects) if isinstance(tree, exp.Query) else []


def _is_several_columns(column: Any) -> bool:
    return column.is_star or any(call.name.lower() in ("columns", "unnest") for call in column.find_all(exp.Anonymous))


def _name_columns(tree: Any, written: list[str | None]) -> None:
    """Name translated columns as they were written, as MySQL does, and not after our macros."""
    for column, text in zip(_result_columns(tree), written, strict=True):
        if text is None or isinstance(column, exp.Alias | exp.Column) or _is_several_columns(column):
            continue
        if "".join(_generate(column).lower().split()) != "".join(text.lower().split()):
            column.replace(exp.Alias(this=column.copy(), alias=exp.to_identifier(text, quoted=True)))


def _break_ties(tree: Any) -> None:
    """Append the result columns to the ORDER BY of a query with LIMIT or OFFSET.

    DuckDB orders equal rows differently for each LIMIT, so pages would otherwise overlap.
    """
    order = tree.args.get("order")
    if (
        not order
        or not (tree.args.get("limit") or tree.args.get("offset"))
        or order.expressions[0].name.upper() == "ALL"
    ):
        return
    columns = _result_columns(tree)
    keys: list[Any] = [exp.Literal.number(number) for number in range(1, len(columns) + 1)]
    if any(column.is_star for column in columns) and isinstance(tree, exp.Select) and not tree.args.get("group"):
        keys = [exp.Anonymous(this="COLUMNS", expressions=[exp.Star()])]
    for key in keys:
        order.append("expressions", exp.Ordered(this=key, nulls_first=False))


def _translate_clause(node: Any) -> Any:
    """Return the translation of a table name or clause: the node itself, a replacement, or None to remove it."""
    match node:
        case exp.Table() | exp.Column() if (database := node.text("db").lower()) in (DATABASE, *INFO_SCHEMA):
            node.set("db", None)
            if isinstance(node, exp.Table) and database != DATABASE:
                node.set("alias", node.args.get("alias") or exp.TableAlias(this=node.this))
                node.set("this", exp.to_identifier(system_table_name(database, node.name), quoted=True))
        case exp.From() if node.this.name.upper() == "DUAL":
            return None
        case exp.Limit() if node.expression.is_int and node.expression.to_py() > _GREATEST_LIMIT:
            return None
        case exp.Group() if any(not rollup.expressions for rollup in node.args.get("rollup") or ()):
            return exp.Group(expressions=[exp.Rollup(expressions=node.expressions)])
        case exp.Select() if node.args.get("having") and not node.args.get("group") and not node.find(exp.AggFunc):
            return _having_as_where(node)
    return node


def _translate_value(node: Any) -> Any:
    """Return the translation of an expression whose children are already translated."""
    if node.meta.get(NATIVE):
        return node
    match node:
        case exp.Paren() | exp.Predicate() if _is_condition_as_number(node):
            return exp.Cast(this=node, to=exp.DataType.build("int"))
        case exp.Column() if node.name.lower() in ("utc_timestamp", "utc_date", "utc_time") and not node.table:
            return node if node.this.quoted else _macro(node.name.lower())
        case exp.BitwiseNot():
            return _macro("bit_not", node.this)
        case exp.BitwiseOrAgg() | exp.BitwiseXorAgg() if not isinstance(node.parent, exp.Window | exp.Filter):
            return exp.Coalesce(this=node, expressions=[exp.Literal.number(0)])
        case exp.Anonymous() if not (isinstance(node.parent, exp.Dot) and node.arg_key == "expression"):
            name = _SYNONYMS.get(node.name.lower(), node.name.lower())
            return _translate_time_call(name, node.expressions) or _translate_call(name, node.expressions) or node
        case exp.CurrentTimestamp() | exp.Localtime() | exp.Localtimestamp():
            return _macro("now")
        case exp.CurrentTime():
            return _macro("curtime")
        case exp.IntDiv():
            return _macro("div", node.this, node.expression)
        case exp.Substring() if node.args.get("start"):
            return _macro("substring", node.this, *filter(None, map(node.args.get, ("start", "length"))))
        case exp.Trim() if node.expression:
            return _macro(f"trim_{str(node.args.get('position') or 'both').lower()}", node.this, node.expression)
        case exp.Extract() if node.name.lower() in UNITS:
            return _macro(node.name.lower(), node.expression)
        case exp.Interval() if node.unit:
            return _translate_interval(node)
        case exp.Add() | exp.Sub() if node.this.is_string and isinstance(node.expression, exp.Interval):
            node.set("this", _as_time(node.this))
        case exp.Cast() if not isinstance(node, exp.TryCast):
            return _translate_cast(node)
        case exp.Collate() if (collation := node.expression.name.lower()).startswith(
            ("utf8", "latin1", "ascii", "binary")
        ):
            return exp.Collate(this=node.this, expression=exp.var("NOCASE")) if collation.endswith("_ci") else node.this
    return node


def _is_condition_as_number(node: Any) -> bool:
    is_condition = isinstance(node.unnest(), exp.Predicate | exp.Connector | exp.Not)
    return is_condition and isinstance(node.parent, exp.Add | exp.Sub | exp.Mul | exp.Div | exp.Avg)


def _translate_call(name: str, arguments: list[Any]) -> Any:
    """Return the equivalent of a function; None if it is DuckDB's function of that name."""
    match name, arguments:
        case "greatest" | "least" | "field", _:
            return _macro(name, exp.Anonymous(this="list_value", expressions=arguments))
        case "concat", [_, *_]:
            return _concatenate([_macro("text", argument) for argument in arguments])
        case "elt", [number, *items]:
            choices = [exp.If(this=exp.Literal.number(i), true=item) for i, item in enumerate(items, 1)]
            return exp.Case(this=number, ifs=choices)
        case "concat_ws", _:
            return exp.Anonymous(this=name, expressions=[_macro("text", argument) for argument in arguments])
        case "format", [template, *_] if template.is_string and "{" in template.name:
            return None
    return _macro(name, *arguments) if has_macro(name, len(arguments)) else None


def _translate_time_call(name: str, arguments: list[Any]) -> Any:
    """Return the equivalent of a function with a unit or a format, which no macro can take; None for others."""
    match name, arguments:
        case "adddate" | "subdate", [time, amount]:
            return _translate_time_call(f"date_{name[:3]}", [time, _macro("interval", amount)])
        case "date_add" | "date_sub", [time, amount]:
            operator = exp.Add if name == "date_add" else exp.Sub
            return exp.Paren(this=operator(this=_as_time(time), expression=exp.Paren(this=amount)))
        case "timestampadd", [unit, amount, time]:
            return exp.Paren(this=exp.Add(this=_as_time(time), expression=_macro(f"{_unit(unit)}s", amount)))
        case "timestampdiff", [unit, start, end]:
            return _macro(f"{_unit(unit)}s_between", start, end)
        case "date_format", [time, pattern]:
            return _format_time(time, pattern)
        case "from_unixtime", [seconds, pattern]:
            return _format_time(_macro(name, seconds), pattern)
        case "str_to_date", [text, pattern]:
            return _parse_time(text, pattern)
    return None


def _translate_interval(interval: Any) -> Any:
    unit = interval.unit.name.lower()
    is_whole = interval.this.is_string and re.fullmatch(r"-?\d+", interval.this.name)
    if "_" in unit or (unit in UNITS and not is_whole):
        return _macro(f"{_unit(interval.unit)}s", interval.this)
    return interval


def _translate_cast(cast: Any) -> Any:
    sizes = [size.this for size in cast.to.expressions]
    if cast.to.is_type("char"):
        return _macro("left" if sizes else "text", cast.this, *sizes)
    if cast.to.is_type("bigint"):
        return _macro("signed", cast.this)
    if cast.to.is_type("decimal") and not sizes:
        cast.set("to", exp.DataType.build("DECIMAL(10, 0)"))
    return cast


def _as_time(value: Any) -> Any:
    is_text = (
        value.is_string
        or value.unnest().name in (f"{PREFIX}format_time", f"{PREFIX}text")
        or isinstance(value.unnest(), exp.DPipe)
    )
    return _macro("timestamp", value) if is_text else exp.Paren(this=value)


def _unit(node: Any) -> str:
    unit: str = node.name.lower().removeprefix("sql_tsi_")
    if unit not in UNITS:
        raise StatementError(f"the unit {unit[:40]} is not supported", hint=f"use {', '.join(sorted(UNITS))}")
    return unit


def _split_pattern(pattern: Any) -> list[str]:
    """Return a format as formats of strftime, with a computed specifier between each two."""
    if not pattern.is_string:
        raise StatementError("the format of a date must be a constant", hint="write it as in DATE_FORMAT(t, '%Y-%m')")
    parts = [""]
    for token in re.findall(r"%?.", pattern.name, re.S):
        if token in _COMPUTED_SPECIFIERS:
            parts += [token, ""]
        else:
            parts[-1] += _SPECIFIERS.get(token, token[-1].replace("%", "%%"))
    return parts


def _format_time(time: Any, pattern: Any) -> Any:
    first, *rest = _split_pattern(pattern)
    if not rest:
        return _macro("format_time", time, exp.Literal.string(first))
    # A lambda names the time, so that its expression is not copied for each part.
    texts = []
    for number, part in enumerate([first, *rest]):
        name, arguments = _COMPUTED_SPECIFIERS[part] if number % 2 else ("format_time", [part])
        if part:
            texts.append(_macro(name, exp.column("formatted_time"), *map(exp.convert, arguments)))
    function = exp.Lambda(this=_concatenate(texts), expressions=[exp.to_identifier("formatted_time")], colon=True)
    times = exp.Anonymous(this="list_value", expressions=[time])
    formatted = exp.Anonymous(this="list_transform", expressions=[times, function])
    return exp.Anonymous(this="list_first", expressions=[formatted])


def _parse_time(text: Any, pattern: Any) -> Any:
    translated, *rest = _split_pattern(pattern)
    if rest:
        raise StatementError(f"STR_TO_DATE does not support {rest[0]}", hint="use %d for days, %x and %v for weeks")
    parsed = exp.Anonymous(this="strptime", expressions=[_macro("text", text), exp.Literal.string(translated)])
    has_clock = re.search("%-?[fHIMS]", translated)
    has_date = re.search("%-?[bBdGjmYy]", translated)
    return (
        parsed
        if has_clock and has_date
        else exp.Cast(this=parsed, to=exp.DataType.build("time" if has_clock else "date"))
    )


def _macro(name: str, *arguments: Any) -> Any:
    return exp.Anonymous(this=PREFIX + name, expressions=list(arguments))


def _concatenate(texts: list[Any]) -> Any:
    return exp.Paren(this=reduce(lambda left, right: exp.DPipe(this=left, expression=right), texts))


def _having_as_where(select: Any) -> Any:
    """Turn HAVING into WHERE in a query without groups, where MySQL allows it as a condition on the result."""
    select = select.copy()
    selected = {column.alias.lower(): column.this for column in select.expressions if column.alias}

    def expand(node: Any) -> Any:
        is_alias = isinstance(node, exp.Column) and not node.table and node.name.lower() in selected
        return exp.paren(selected[node.name.lower()]) if is_alias else node

    return select.where(select.args.pop("having").this.transform(expand))
