"""Lets a view continue the rows of a pipeline whose events are gone.

The conversion stores what the missing events have added to each row in a table of carried rows. The view then is

    SELECT key, window_start, window_end, sum(count) AS count, max(max) AS max, …
    FROM (FROM (its declared query) UNION ALL BY NAME FROM the carried rows) GROUP BY key, window_start, window_end

A comment in the generated SQL has a `Carry` as JSON, which says how. It applies whenever the declarations are planned.
"""

# ruff: noqa: S608 -- all names are quoted

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Literal

from fluvial.base.formats.quoting import quote_name
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import Location, View
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE
from fluvial.stream_apps.plan.upgrade.lineage import describe_function, find_clock_columns, trace_columns

START = "window_start"
END = "window_end"
# In the carried table, the value of a "last" column that the remaining events had given at the conversion.
BASELINE_PREFIX = "baseline_of_"
_COMMENT = "-- carry: "
_CARRIED_PREFIX = "fluvial_carried_"
_SESSION = "fluvial_session"

# "keep" shows the carried value, whatever follows.
MergeKind = Literal["count", "sum", "min", "max", "first", "last", "mean", "stddev_samp", "stddev_pop", "keep"]


@dataclass(frozen=True, slots=True)
class Merge:
    """How the carried value of a column and that of the declared query become one.

    Attributes:
        type: that of the column in SQL.
        function: the one that computed the column at the conversion.
        count, mean: the columns with the number and the mean of the values, if it needs them.
    """

    kind: MergeKind
    type: str
    function: str = ""
    count: str = ""
    mean: str = ""


@dataclass(frozen=True, slots=True)
class Carry:
    """How a view continues the rows in a table. ``columns`` are all that it had at the conversion."""

    view: str
    table: str
    shape: Literal["windows", "sessions", "latest"]
    key: Sequence[str]
    columns: Sequence[str]
    merges: Mapping[str, Merge]

    @property
    def identity(self) -> list[str]:
        """The columns that tell its rows apart."""
        return [*self.key] if self.shape == "latest" else [*self.key, START, END]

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
        select = merge_carried_rows(view.select, carries[view.name])
        location = Location(view.location.file, view.location.line, view.location.column)
        return replace(view, select=select, location=location, written=view.text, former_text=None)

    return [adapt(view) if view.name in carries and view.is_materialized else view for view in views]


def _read_comments(text: str) -> Iterable[Carry]:
    for line in re.findall(rf"^{_COMMENT}(.*)$", text, re.MULTILINE):
        fields = json.loads(line)
        yield Carry(**fields | {"merges": {name: Merge(**merge) for name, merge in fields["merges"].items()}})


def merge_carried_rows(select: str, carry: Carry) -> str:
    """Return a query for the rows of another one, together with the carried rows. Raises like `continue_carried_rows`."""
    traced = trace_columns(select)
    columns = list(traced or carry.columns)
    _require_same_meaning(carry, columns, {name: describe_function(tree) for name, tree in traced.items()})
    clock_columns = find_clock_columns(traced, (START, END))
    stored = [name for name in columns if name not in clock_columns]
    declared = f"SELECT {list_names(stored)} FROM ({select}\n)"
    carried = f"SELECT {', '.join(_select_carried(carry, stored))} FROM {quote_name(carry.table)}"
    if carry.shape == "latest":
        rows = f"SELECT *, 0 AS fluvial_age FROM ({declared}) UNION ALL BY NAME SELECT *, 1 AS fluvial_age FROM ({carried})"
        newest = f"row_number() OVER (PARTITION BY {list_names(carry.key)} ORDER BY {START} DESC, fluvial_age) = 1"
        merged = f"SELECT {list_names(stored)} FROM ({rows}) QUALIFY {newest}"
    else:
        if carry.shape == "sessions":
            declared = assign_sessions(declared, quote_name(carry.table), carry.key)
            carried = f"SELECT *, {START} AS {_SESSION} FROM ({carried})"
        merged = group_rows(f"{declared} UNION ALL BY NAME {carried}", carry, stored)
    outputs = (
        f"{clock_columns[name]} AS {quote_name(name)}" if name in clock_columns else quote_name(name)
        for name in columns
    )
    return f"SELECT {', '.join(outputs)} FROM ({merged})"


def _require_same_meaning(carry: Carry, columns: Sequence[str], functions: Mapping[str, str]) -> None:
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
    """Values that cannot be aggregated together with those of the query get columns of their own."""
    for name in columns:
        merge = carry.merges.get(name)
        if merge is not None and merge.kind in ("first", "last", "keep") and carry.shape != "latest":
            yield f"{quote_name(name)} AS {quote_name(_CARRIED_PREFIX + name)}"
            yield from [quote_name(BASELINE_PREFIX + name)] if merge.kind == "last" else []
        elif merge is not None or name in (*carry.key, START, END):
            yield quote_name(name)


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
            return f"coalesce(CASE WHEN {last} = max({_part(BASELINE_PREFIX + name)}) THEN {carried} END, {last}, {carried})"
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
