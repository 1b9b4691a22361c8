"""Lets a view continue the rows of a pipeline whose events are gone.

The "conversion", which replaces the pipelines of earlier releases by views, generates SQL that the deployment stores. It keeps
what the missing events have added to each row in a table of carried rows. The view then is

    SELECT key, window_start, window_end, sum(count) AS count, max(max) AS max, …
    FROM (FROM (its declared query) UNION ALL BY NAME FROM the carried rows) GROUP BY key, window_start, window_end

Nothing tells whether an event that arrives later is one of the missing ones, sent again, or where it belongs among them. So a
view with a `Cutoff` adds only those events to a carried row that are newer than all missing ones.

A comment in the generated SQL has a `Carry` as JSON, which says how. It applies whenever the declarations are planned.
"""

# ruff: noqa: S608 -- all names are quoted

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Literal

from fluvial.base.formats.quoting import quote_name
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import Location, View
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE
from fluvial.stream_apps.plan.upgrade.lineage import describe_function, find_clock_columns, trace_columns
from fluvial.stream_apps.plan.views.references import list_read_names
from fluvial.stream_apps.plan.views.syntax import parse_query

START = "window_start"
END = "window_end"
_COMMENT = "-- carry: "
_CARRIED_PREFIX = "fluvial_carried_"
_SESSION = "fluvial_session"

# "keep" shows the carried value, whatever follows.
MergeKind = Literal["count", "sum", "min", "max", "first", "last", "mean", "stddev_samp", "stddev_pop", "keep"]


@dataclass(frozen=True, slots=True)
class Merge:
    """How the carried value of a column and that of the declared query become one.

    Attributes:
        type: the SQL type of the column.
        function: the name of the SQL function that computed the column at the conversion.
        count, mean: the columns with the number and the mean of the values, if it needs them.
    """

    kind: MergeKind
    type: str
    function: str = ""
    count: str = ""
    mean: str = ""


@dataclass(frozen=True, slots=True)
class Cutoff:
    """Separates the events that are certainly new from those that may repeat missing ones.

    Attributes:
        until_ms: no missing event has a later time. A carried window that ends by then is closed: it keeps its stored values.
        since_ms: the start of the earliest carried row that is not closed. The view ignores all events from then through
            ``until_ms``, because the carried rows have their share.
        times: the expression of the event time in each table whose events it ignores. It is empty if all rows are closed.
    """

    until_ms: int
    since_ms: int = 0
    times: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Carry:
    """How a view continues the rows in a table.

    ``shape`` says what a row is: a time window, a session, or the latest values of a key. ``merges`` is by column.

    Attributes:
        columns: the names of all columns that the view had at the conversion.
        cutoff: None if any late event can be added exactly.
        stored_names: for each column that has another name in ``table``, that name.
    """

    view: str
    table: str
    shape: Literal["windows", "sessions", "latest"]
    key: Sequence[str]
    columns: Sequence[str]
    merges: Mapping[str, Merge]
    cutoff: Cutoff | None = None
    stored_names: Mapping[str, str] = field(default_factory=dict)

    @property
    def identity(self) -> list[str]:
        """The columns that tell its rows apart."""
        return [*self.key] if self.shape == "latest" else [*self.key, START, END]

    def is_closed(self, window_end: str) -> str:
        """Return the condition in SQL that a carried row with some end keeps its stored values."""
        if self.cutoff is None or self.shape != "windows":
            return "false"
        return f"{window_end} <= {_write_time(self.cutoff.until_ms)}"

    def as_comment(self) -> str:
        """Return the line that `continue_carried_rows` reads."""
        return _COMMENT + json.dumps(asdict(self))


def continue_carried_rows(views: Sequence[View], declarations: Sequence[Declaration]) -> list[View]:
    """Return some views, whose macros are expanded, together with the rows that the generated SQL carries for them.

    Raises:
        PipelineError: an edit of such a view would give its carried rows another meaning.
    """
    texts = [one.sql.text for one in declarations if one.sql and one.sql.file == GENERATED_FILE]
    carries = {carry.view: carry for text in texts for carry in _read_comments(text)}

    def adapt(view: View) -> View:
        others = [other for other in views if other.name not in carries]
        select = merge_carried_rows(view.select, carries[view.name], others)
        location = Location(view.location.file, view.location.line, view.location.column)
        return replace(view, select=select, location=location, written=view.text, former_text=None)

    return [adapt(view) if view.name in carries and view.is_materialized else view for view in views]


def _read_comments(text: str) -> Iterable[Carry]:
    for line in re.findall(rf"^{_COMMENT}(.*)$", text, re.MULTILINE):
        fields = json.loads(line)
        fields["merges"] = {name: Merge(**merge) for name, merge in fields["merges"].items()}
        yield Carry(**fields | {"cutoff": Cutoff(**cutoff) if (cutoff := fields.get("cutoff")) else None})


def merge_carried_rows(select: str, carry: Carry, other_views: Collection[View] = ()) -> str:
    """Return a query for the rows of another one, together with the carried rows. Raises like `continue_carried_rows`.

    ``other_views`` are the views without carried rows, through which the query may read events.
    """
    traced = trace_columns(select)
    columns = list(traced or carry.columns)
    _require_same_meaning(carry, columns, {name: describe_function(tree) for name, tree in traced.items()})
    clock_columns = find_clock_columns(traced, (START, END))
    stored = [name for name in columns if name not in clock_columns]
    declared = f"SELECT {list_names(stored)} FROM ({apply_cutoff(select, carry.cutoff, other_views)}\n)"
    carried = f"SELECT {', '.join(_select_carried(carry, stored))} FROM {quote_name(carry.table)}"
    if carry.shape == "latest":
        rows = f"SELECT *, 0 AS fluvial_age FROM ({declared}) UNION ALL BY NAME SELECT *, 1 AS fluvial_age FROM ({carried})"
        newest = f"row_number() OVER (PARTITION BY {list_names(carry.key)} ORDER BY {START} DESC, fluvial_age) = 1"
        merged = f"SELECT {list_names(stored)} FROM ({rows}) QUALIFY {newest}"
    else:
        if carry.shape == "sessions":
            declared = assign_sessions(declared, quote_name(carry.table), carry.key)
            carried = f"SELECT *, {START} AS {_SESSION} FROM ({carried})"
        elif carry.cutoff is not None:
            identity = list_names(carry.identity)
            closed = f"SELECT {identity} FROM {quote_name(carry.table)} WHERE {carry.is_closed(END)}"
            declared += f" AS fresh ANTI JOIN ({closed}) AS closed USING ({identity})"
        merged = group_rows(f"{declared} UNION ALL BY NAME {carried}", carry, stored)
    outputs = (
        f"{clock_columns[name]} AS {quote_name(name)}" if name in clock_columns else quote_name(name)
        for name in columns
    )
    return f"SELECT {', '.join(outputs)} FROM ({merged})"


def apply_cutoff(select: str, cutoff: Cutoff | None, other_views: Collection[View]) -> str:
    """Return a query without the events that a cutoff ignores. ``WITH`` queries take the names of the tables and other views."""
    if cutoff is None or not cutoff.times:
        return select
    bounds = f"{_write_time(cutoff.since_ms)} AND {_write_time(cutoff.until_ms)}"
    definitions = {
        table.lower(): f"{quote_name(table)} AS (FROM {quote_name(table)} WHERE ({time} BETWEEN {bounds}) IS NOT true)"
        for table, time in cutoff.times.items()
    }
    unvisited = {view.name.lower(): view for view in other_views}

    def define_inputs(query: str) -> bool:
        """Define the views through which a query reads those tables, and return whether it reads any of them."""
        names = sorted(list_read_names(parse_query(query)))
        for name in names:
            if (view := unvisited.pop(name, None)) and define_inputs(view.select):
                columns = f"({list_names(view.column_names)})" if view.column_names else ""
                definitions[name] = f"{quote_name(view.name)}{columns} AS ({view.select}\n)"
        return any(name in definitions for name in names)

    return f"WITH {', '.join(definitions.values())} FROM ({select}\n)" if define_inputs(select) else select


def _write_time(time_ms: int) -> str:
    return f"epoch_ms({time_ms:d})::TIMESTAMPTZ"


def _require_same_meaning(carry: Carry, columns: Sequence[str], functions: Mapping[str, str]) -> None:
    """Raise a `PipelineError` if an edit has removed a needed column, or changed the function of a merged one."""
    merges = {name: merge for name, merge in carry.merges.items() if name in columns}
    needed = [
        *carry.identity,
        START,
        *(name for merge in merges.values() for name in (merge.count, merge.mean) if name),
    ]
    for name in (name for name in needed if name not in columns):
        raise PipelineError(
            f"view {carry.view} needs its column {name}, to continue the rows in {carry.table}",
            hint="keep that column. To do without these rows, give the view another name",
        )
    for name, merge in merges.items():
        if merge.kind != "keep" and functions.get(name, merge.function) != merge.function:
            raise PipelineError(
                f"column {name} of view {carry.view} continues values of {merge.function} in {carry.table}",
                hint="give the edited column another name",
            )


def _select_carried(carry: Carry, columns: Sequence[str]) -> Iterable[str]:
    """Yield the select list for the carried rows. Values that no common aggregate can merge get columns of their own."""
    for name in columns:
        merge = carry.merges.get(name)
        stored_name = quote_name(carry.stored_names.get(name, name))
        if merge is not None and merge.kind in ("first", "last", "keep") and carry.shape != "latest":
            yield f"{stored_name} AS {quote_name(_CARRIED_PREFIX + name)}"
        elif merge is not None or name in (*carry.key, START, END):
            yield f"{stored_name} AS {quote_name(name)}"


def assign_sessions(select: str, carried_table: str, key: Sequence[str]) -> str:
    """Return the sessions of a query, each with the start of the last carried session that it touches, or else its own."""
    has_key = " AND ".join(f"fresh.{name} = carried.{name}" for name in map(quote_name, key))
    return (
        f"SELECT fresh.*, CASE WHEN fresh.{START} <= carried.{END} THEN carried.{START} ELSE fresh.{START} END AS {_SESSION} "
        f"FROM ({select}) AS fresh ASOF LEFT JOIN {carried_table} AS carried ON {has_key} AND fresh.{END} >= carried.{START}"
    )


def group_rows(rows: str, carry: Carry, columns: Sequence[str], /) -> str:
    """Return a query that merges the rows of each window or session."""
    groups = [*carry.key, _SESSION] if carry.shape == "sessions" else carry.identity
    outputs = (
        quote_name(name) if name in groups else f"{_merge_values(carry, name)} AS {quote_name(name)}"
        for name in columns
    )
    # With the qualifier, no aggregate can mean an output of the same name.
    return f"SELECT {', '.join(outputs)} FROM ({rows}) AS parts GROUP BY {', '.join(map(_part, groups))}"


def _merge_values(carry: Carry, name: str) -> str:
    """Return the SQL aggregate that merges one column over the carried and the new rows of a window or session."""
    value = _part(name)
    # Only a session can have several rows of the declared query.
    is_session = carry.shape == "sessions"
    first = f"arg_min({value}, {_part(START)})" if is_session else f"max({value})"
    last = f"arg_max({value}, {_part(START)})" if is_session else f"max({value})"
    merge = carry.merges.get(name)
    if merge is None:
        return {START: f"min({value})", END: f"max({value})"}.get(name, last)
    carried = f"max({_part(_CARRIED_PREFIX + name)})"
    count, mean = _part(merge.count), _part(merge.mean or name)
    match merge.kind:
        case "count" | "sum":
            return f"sum({value})::{merge.type}"
        case "min" | "max":
            return f"{merge.kind}({value})"
        case "first":
            return f"coalesce({carried}, {first})"
        case "keep":
            return f"coalesce({carried}, {last})"
        case "last":
            return f"coalesce({last}, {carried})"
        case "mean":
            combined = f"sum({count} * {mean}) / sum({count})"
        case "stddev_samp" | "stddev_pop":
            lost_degrees = int(merge.kind == "stddev_samp")
            within = f"sum(({count} - {lost_degrees}) * coalesce({value} * {value}, 0))"
            # Covariances give the weighted distances from the average mean. Squares of large means would cancel all digits.
            distances = f"(count({mean}) * covar_pop({count}, {mean}))"
            squares = f"count({mean}) * covar_pop({count} * {mean}, {mean}) - avg({mean}) * {distances}"
            between = f"{squares} - {distances} * {distances} / sum({count})"
            combined = f"sqrt(greatest({within} + {between}, 0) / (sum({count}) - {lost_degrees}))"
    # A row with one part keeps its value to the last digit.
    return f"(CASE WHEN count({mean}) > 1 THEN {combined} ELSE max({value}) END)::{merge.type}"


def _part(column: str) -> str:
    return f"parts.{quote_name(column)}"


def list_names(names: Iterable[str]) -> str:
    """Return some columns as a list in SQL."""
    return ", ".join(map(quote_name, names))
