"""The parser of SQL declarations: reads a text of statements that create tables, views and macros.

Views and their options are read here; `table_statements` and `macros` read the rest. A query is only checked for its syntax, and
is kept as text for the planner. After a mistake, the parser continues with the next statement, so that one error reports all
mistakes.
"""

import re
from dataclasses import replace
from typing import Literal
from zoneinfo import available_timezones

from fluvial.base.formats.durations import DAY_MS
from fluvial.stream_apps.declare.sql.definitions import (
    Location,
    Macro,
    OnExpiry,
    SqlTable,
    View,
    ViewAlert,
    check_name,
)
from fluvial.stream_apps.declare.sql.grammar import check_syntax
from fluvial.stream_apps.declare.sql.habits import STATEMENT_HABITS, refuse_habit
from fluvial.stream_apps.declare.sql.macros import NEXT_STATEMENTS, change_texts, read_macro
from fluvial.stream_apps.declare.sql.options import Option, read_options, suggest_name
from fluvial.stream_apps.declare.sql.renames import RENAMED_FROM, read_renames
from fluvial.stream_apps.declare.sql.table_statements import TableStatements
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token, replace_backticks

_HINT = "write CREATE TABLE name (…) or CREATE MATERIALIZED VIEW name AS SELECT …"
_ALERT_OPTIONS = ("severity", "value", "bound", "rule")
_VIEW_OPTIONS = (
    "key",
    "order",
    "time",
    "bucket",
    "retention",
    "on_expiry",
    "lag",
    "zone",
    RENAMED_FROM,
    "alert",
    *_ALERT_OPTIONS,
)
_SEVERITIES = ("info", "warning", "critical")
# Cassandra's greatest time to live.
_MAX_RETENTION_DAYS = 20 * 365
_BUCKETS: tuple[Literal["none", "day", "month", "year"], ...] = ("none", "day", "month", "year")
_ORDER_HINT = "give columns of the view, as in order = 'score DESC, name', and compute expressions in its SELECT"
_ORDER_ITEM = re.compile(
    r"""\s* (?: "(?P<quoted> (?:[^"]|"")+ )" | (?P<plain> \w[\w$]* ) )
        (?: \s+ (?P<direction> asc|desc ) )?
        (?: \s+ nulls \s+ (?P<nulls> first|last ) )?
        \s* (?: ,(?!\s*\Z) | \Z )""",
    re.IGNORECASE | re.VERBOSE,
)


def read_statements(text: str, file: str) -> tuple[list[SqlTable], list[View], list[Macro]]:
    """Return the tables, views and macros that a text declares. Errors call it ``file``.

    Raises:
        PipelineError: a statement is invalid, or there is none. It has all mistakes of the text.
    """
    text = re.sub(r"\r\n?", "\n", text.removeprefix("\ufeff"))
    cursor = Cursor(replace_backticks(text), Location(file))
    table_statements = TableStatements(cursor)
    views = []
    macros = []
    while not cursor.is_at_end:
        if cursor.accept(";"):
            continue
        with cursor.recover("CREATE"):
            if table_statements.read_next():
                continue
            refuse_habit(cursor, STATEMENT_HABITS)
            cursor.expect("CREATE", _HINT)
            cursor.accept("OR REPLACE")
            if cursor.accept("MATERIALIZED VIEW"):
                views.append(_read_view(cursor, _read_name(cursor)))
            elif cursor.accept("VIEW"):
                views.append(_read_saved_view(cursor, _read_name(cursor)))
            elif cursor.accept("MACRO") or cursor.accept("FUNCTION"):
                macros.append(read_macro(cursor, _read_name(cursor), table_statements.named_types))
            else:
                cursor.refuse_next("TABLE, MATERIALIZED VIEW, VIEW or MACRO", _HINT)
    tables = table_statements.finish()
    cursor.problems.raise_all()
    if not tables and not views and not macros:
        Location(file).refuse("nothing is declared", _HINT)
    expand_types = table_statements.expand_types
    views = [replace(view, select=expand_types(view.select)) for view in views]
    return tables, views, [change_texts(macro, expand_types) for macro in macros]


def _read_name(cursor: Cursor) -> Token:
    cursor.accept("IF NOT EXISTS")
    token = cursor.take_name(_HINT)
    check_name(token.name, token.location)
    if cursor.is_at("."):
        token.location.refuse("tables and views have no schema", f"write {token.name}_{cursor.peek(1).name}")
    return token


def _read_view(cursor: Cursor, name: Token) -> View:
    if cursor.is_at("("):
        cursor.refuse_next('"AS"', "name the columns in the query: SELECT count(*) AS events")
    options = read_options(cursor, _VIEW_OPTIONS)
    cursor.expect("AS", f"write CREATE MATERIALIZED VIEW {name.text} AS SELECT …")
    select, location = _read_query(cursor, name)
    options = options or read_options(cursor, _VIEW_OPTIONS)
    cursor.expect(";", "end the statement before this with a semicolon")
    view = View(name.name, select, location=location, alert=_read_alert(options))
    if key := options.get("key"):
        view = replace(view, key=key.split_names(), key_location=key.location)
    if time := options.get("time"):
        if len(names := time.split_names()) != 1:
            time.location.refuse(f"time is {time.value!r}", "give one column of the view")
        view = replace(view, time=names[0], time_location=time.location)
    if order := options.get("order"):
        view = replace(view, order=_read_order(order), order_location=order.location)
    if bucket := options.get("bucket"):
        view = replace(view, bucket=_read_bucket(bucket), bucket_location=bucket.location)
    if retention := options.get("retention"):
        view = replace(view, retention_ms=_read_retention(retention, view), retention_location=retention.location)
    if on_expiry := options.get("on_expiry"):
        view = replace(view, on_expiry=_read_on_expiry(on_expiry), on_expiry_location=on_expiry.location)
    if lag := options.get("lag"):
        view = replace(view, lag_ms=_read_lag(lag, view))
    if zone := options.get("zone"):
        if zone.value not in available_timezones():
            zone.location.refuse(f"zone is {zone.value!r}", "give an IANA name, as in zone = 'Europe/Berlin'")
        view = replace(view, zone=str(zone.value))
    if renamed_from := options.get(RENAMED_FROM):
        view = replace(view, renames=read_renames(renamed_from))
    return view


def _read_query(cursor: Cursor, name: Token) -> tuple[str, Location]:
    tokens = cursor.take_until("WITH (", *NEXT_STATEMENTS)
    if not tokens:
        cursor.refuse_next("a query", "write a SELECT after AS, and options before it")
    select = cursor.text_of(tokens)
    check_syntax(select, tokens[0].location, f"view {name.name}")
    return select, tokens[0].location


def _read_saved_view(cursor: Cursor, name: Token) -> View:
    hint = f"write CREATE VIEW {name.text} (a, b) AS SELECT …"
    column_names: list[str] = []
    if cursor.accept("("):
        while not column_names or cursor.accept(","):
            column = cursor.take_name(hint)
            check_name(column.name, column.location)
            if column.name.lower() in map(str.lower, column_names):
                column.location.refuse(f"there are two columns {column.name}", "rename one")
            column_names.append(column.name)
        cursor.expect(")", hint)
    _refuse_options(cursor)
    cursor.expect("AS", hint)
    select, location = _read_query(cursor, name)
    _refuse_options(cursor)
    cursor.expect(";", "end the statement before this with a semicolon")
    return View(name.name, select, location=location, is_materialized=False, column_names=tuple(column_names))


def _refuse_options(cursor: Cursor) -> None:
    if cursor.is_at("WITH ("):
        problem = "a saved query has no table, and so no options"
        cursor.peek().location.refuse(problem, "remove them, or write CREATE MATERIALIZED VIEW")


def _read_retention(option: Option, view: View) -> int:
    retention_ms = option.read_duration()
    if retention_ms > _MAX_RETENTION_DAYS * DAY_MS:
        problem = f"Cassandra cannot expire rows after more than {_MAX_RETENTION_DAYS:,} days"
        option.location.refuse(problem, "shorten the retention, or remove it to keep all rows")
    if view.alert:
        hint = "to end old alerts, add a condition such as event_time > now() - INTERVAL 1 DAY"
        option.location.refuse("an alert has no retention, because it would keep firing without its row", hint)
    return retention_ms


def _read_lag(option: Option, view: View) -> int:
    lag_ms = option.read_duration(example="30 seconds")
    if lag_ms > DAY_MS:
        option.location.refuse(f"lag is {option.value!r}, which is more than a day", "shorten it")
    if view.alert:
        hint = "remove it; to fire only after some time, add a condition such as since < now() - INTERVAL 5 MINUTE"
        option.location.refuse("an alert has no lag, because it would miss a row that comes and goes meanwhile", hint)
    return lag_ms


def _read_on_expiry(option: Option) -> OnExpiry:
    choices: dict[str, OnExpiry] = {"freeze": "freeze", "keep": "keep"}
    if (choice := choices.get(str(option.value).lower())) is None:
        option.location.refuse(
            f"on_expiry is {option.value!r}",
            "write on_expiry = 'freeze' to let expired events keep their matches in joins, "
            "or on_expiry = 'keep' to keep what the view needs of them",
        )
    return choice


def _read_alert(options: dict[str, Option]) -> ViewAlert | None:
    alert = options.get("alert")
    details = [options[name] for name in _ALERT_OPTIONS if name in options]
    if alert is not None and not isinstance(alert.value, bool):
        alert.location.refuse(f"alert is {alert.value!r}", "write alert = true")
    if alert is None or not alert.value:
        if details:
            details[0].location.refuse(f"only an alert has a {details[0].name}", "set alert = true, or remove it")
        return None
    for option in details:
        if option.name == "severity" and option.value not in _SEVERITIES:
            option.location.refuse(f"severity is {option.value!r}", suggest_name(str(option.value), _SEVERITIES))
        if option.name == "rule" and not re.fullmatch(r"\w[\w.-]{0,63}", str(option.value), re.ASCII):
            option.location.refuse(
                f"rule is {option.value!r}", "use up to 64 letters, digits, dots, hyphens and underscores"
            )
        if not isinstance(option.value, str):
            option.location.refuse(f"{option.name} is {option.value!r}", "give the name of a column of the view")
    return ViewAlert(location=alert.location, **{option.name: option.value for option in details})


def _read_order(option: Option) -> tuple[tuple[str, Literal["asc", "desc"]], ...]:
    """Return the names and directions in ``'a DESC, "b c"'`` or ``['a DESC', 'b']``."""
    text = option.value
    if isinstance(text, tuple) and all(isinstance(item, str) for item in text):
        text = ", ".join(text)
    items = list(_ORDER_ITEM.finditer(text)) if isinstance(text, str) else []
    if not items or "".join(item[0] for item in items) != text:
        option.location.refuse(f"order is {option.value!r}", _ORDER_HINT)
    order: list[tuple[str, Literal["asc", "desc"]]] = []
    for item in items:
        name = item["plain"] or item["quoted"].replace('""', '"')
        if (item["nulls"] or "").lower() == "first":
            hint = f"select {name} IS NULL as a column, and order by that first"
            option.location.refuse("in the order of a table, nulls always come last", hint)
        if any(name.lower() == other.lower() for other, _ in order):
            option.location.refuse(f"order has {name} twice", "remove one")
        order.append((name, "desc" if (item["direction"] or "").lower() == "desc" else "asc"))
    return tuple(order)


def _read_bucket(option: Option) -> Literal["none", "day", "month", "year"]:
    """Return the name of a bucket."""
    bucket = next((name for name in _BUCKETS if name == str(option.value).lower()), None)
    if bucket is None:
        option.location.refuse(f"bucket is {option.value!r}", "write bucket = 'none', 'day', 'month' or 'year'")
    return bucket
