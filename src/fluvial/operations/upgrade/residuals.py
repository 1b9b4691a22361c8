"""Computes the carried rows of a view: what its pipeline's stored rows have beyond the baseline.

A pipeline of a release up to 0.6 is converted into a view, which adds these rows (the "residuals") to its own result, in place of
the events that are gone. A `Carry` says how, with a `Merge` for each column, and this module inverts those merges.

The baseline is the result of the view's query over the remaining events that the pipeline has processed. In the SQL here,
``old`` is a stored row, and ``base`` is its baseline, or null.
"""

# ruff: noqa: S608 -- all names are quoted

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

from fluvial.base.formats.quoting import quote_name
from fluvial.operations.upgrade.old_rows import OldRows
from fluvial.stream_apps.plan.upgrade.carried_rows import (
    END,
    START,
    Carry,
    Merge,
    assign_sessions,
    group_rows,
    list_names,
)

# The columns that `store_residuals` adds: whether the stored row was final, and whether it lacks events.
IS_FINAL = "__is_final"
LACKS_EVENTS = "__lacks_events"
# Sums of doubles depend on the order of their terms.
TOLERANCE = 1e-9


def store_residuals(
    database: Any,
    carry: Carry,
    old: OldRows,
    types: dict[str, str],
    until_ms: int,
    baseline_select: str,
    *,
    partial_columns: Collection[str] | None,
) -> str:
    """Compare the stored rows up to a time with a baseline, and return the quoted name of a table with the carried rows.

    For a rollup, whose input has carried rows already, ``partial_columns`` are those that still miss something, such as the
    quantiles of sketches that its input has never stored. It is None for a view that reads events.
    """
    result = quote_name(f"__residuals_{carry.view}")
    names = [name for name in types if name in (*carry.key, START, END, *carry.merges)]
    values = ", ".join(f"try_cast({quote_name(name)} AS {types[name]}) AS {quote_name(name)}" for name in names)
    stored = f"(SELECT {values}, final AS {IS_FINAL} FROM {old.table} WHERE epoch_ms({START}) <= {until_ms:d})"
    baseline = f"SELECT {list_names(names)} FROM ({baseline_select}\n)"
    matched = [*carry.identity]
    if carry.shape == "sessions":
        # Each part of a stored session gets the bounds of that. Only one part can have its last value.
        merges = {name: merge for name, merge in carry.merges.items() if merge.kind not in ("first", "last", "keep")}
        parts = f"SELECT * REPLACE (fluvial_session AS {END}) FROM ({assign_sessions(baseline, stored, carry.key)})"
        baseline = (
            f"SELECT * REPLACE ({END} AS {START}) FROM ({group_rows(parts, replace(carry, merges=merges), names)})"
        )
        matched.remove(END)
    pairs = " AND ".join(f"{_old(name)} = {_base(name)}" for name in matched)
    lacks = _lacks_events(carry, is_rollup=partial_columns is not None)
    is_carried = " OR ".join([LACKS_EVENTS, *(_differs(name, carry.merges[name]) for name in partial_columns or ())])
    outputs = [_old(name) for name in names if name not in carry.merges]
    outputs += _list_residuals(carry, partial_columns or ())
    database.execute(
        f"CREATE OR REPLACE TEMP TABLE {result} AS SELECT {lacks} AS {LACKS_EVENTS}, {', '.join(outputs)}, {IS_FINAL} "
        f"FROM {stored} AS old LEFT JOIN ({baseline}) AS base ON {pairs} WHERE {is_carried}"
    )
    return result


def _lacks_events(carry: Carry, *, is_rollup: bool) -> str:
    """Return the SQL condition that the baseline of a stored row lacks some of its events.

    A baseline can also have more events: late ones that were never repaired, or the open windows of a rollup's input.
    """
    conditions = [f"{_base(START)} IS NULL"]
    counts = [name for name, merge in carry.merges.items() if merge.kind == "count"]
    if carry.shape == "latest":
        conditions.append(f"{_old(START)} > {_base(START)}")
    elif is_rollup:
        totals = [name for name, merge in carry.merges.items() if merge.kind in ("count", "sum", "min", "max")]
        conditions += [f"({IS_FINAL} AND {_differs(name, carry.merges[name])})" for name in totals]
    elif any(carry.merges[name].function == "count_star" for name in counts):
        conditions += [f"{_old(name)} > {_base(name)}" for name in counts]
    else:
        conditions += [_differs(name, merge) for name, merge in carry.merges.items()]
    return f"coalesce({' OR '.join(conditions)}, false)"


def _differs(name: str, merge: Merge) -> str:
    old, base = _old(name), _base(name)
    if merge.type in ("DOUBLE", "FLOAT"):
        return (
            f"({old} IS DISTINCT FROM {base} AND NOT coalesce(abs({old} - {base}) < {TOLERANCE} * abs({old}), false))"
        )
    return f"({old} IS DISTINCT FROM {base})"


def _list_residuals(carry: Carry, partial_columns: Collection[str]) -> Iterator[str]:
    for name, merge in carry.merges.items():
        residual = _old(name) if carry.shape == "latest" else _subtract(name, merge)
        otherwise = _old(name) if name in partial_columns and merge.kind == "keep" else "NULL"
        choices = f"WHEN {carry.is_closed(_old(END))} THEN {_old(name)} WHEN {LACKS_EVENTS} THEN {residual}"
        yield f"(CASE {choices} ELSE {otherwise} END)::{merge.type} AS {quote_name(name)}"


def _subtract(name: str, merge: Merge) -> str:
    """Invert the merge. Deviations follow Chan, Golub and LeVeque, "Updating formulae … for computing sample variances"."""
    old, base = _old(name), _base(name)
    if merge.kind in ("count", "sum"):
        # An infinite sum stays so, whereas the difference would be NaN.
        return f"CASE WHEN isfinite({old}) THEN {old} - coalesce({base}, 0) ELSE {old} END"
    if merge.kind == "first" and merge.count:  # the filter may have passed none of the missing events
        return f"CASE WHEN {_old(merge.count)} > coalesce({_base(merge.count)}, 0) THEN {old} END"
    if merge.kind not in ("mean", "stddev_samp", "stddev_pop"):
        return old
    count, base_count = _old(merge.count), _base(merge.count)
    mean, base_mean = _old(merge.mean or name), _base(merge.mean or name)
    own_count = f"nullif({count} - {base_count}, 0)"
    residual = own_mean = f"({count} * {mean} - {base_count} * {base_mean}) / {own_count}"
    if merge.kind != "mean":
        lost_degrees = int(merge.kind == "stddev_samp")
        squares = f"({count} - {lost_degrees}) * {old} * {old} - ({base_count} - {lost_degrees}) * coalesce({base} * {base}, 0)"
        between = f"pow({own_mean} - {base_mean}, 2) * {base_count} * {own_count} / {count}"
        residual = f"sqrt(greatest(({squares} - {between}) / nullif({own_count} - {lost_degrees}, 0), 0))"
    return f"CASE WHEN {base_mean} IS NULL THEN {old} ELSE {residual} END"


def _old(name: str) -> str:
    return f"old.{quote_name(name)}"


def _base(name: str) -> str:
    return f"base.{quote_name(name)}"
