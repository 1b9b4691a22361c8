"""Lets a rollup continue whose view reads the events itself, although its stored rows only have the final rows of its source."""

# ruff: noqa: S608 -- all names are quoted

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Any

from fluvial.operations.upgrade.old_rows import OldRows
from fluvial.stream_apps.plan.upgrade.carried_rows import list_names
from fluvial.stream_apps.plan.views.syntax import parse_query, print_query

# The view of a rollup computes the rows of its source in a WITH query, which has the source's name and this suffix.
_ROWS_SUFFIX = "__rows"
HASHTAG_HOURS = "hashtag_authors"
HASHTAG_MINUTES = "hashtag_minute"


def list_computed_sources(select: str) -> list[str]:
    """Return the pipelines whose rows the query of a rollup computes itself."""
    names = (entry["key"] for entry in parse_query(select)["cte_map"]["map"])
    return [name.removesuffix(_ROWS_SUFFIX) for name in names if name.endswith(_ROWS_SUFFIX)]


def leave_out_open_windows(select: str, sources: Mapping[str, OldRows]) -> str:
    """Return the query of a rollup without the windows of its sources that were open, so that it has what its pipeline had."""
    query = deepcopy(parse_query(select))
    for entry in query["cte_map"]["map"]:
        if entry["key"].endswith(_ROWS_SUFFIX) and (old := sources.get(entry["key"].removesuffix(_ROWS_SUFFIX))):
            rows = print_query(entry["value"]["query_node"])
            open_rows = f"FROM {old.table} WHERE NOT final"
            closed_rows = f"FROM ({rows}) ANTI JOIN ({open_rows}) USING ({list_names(old.primary_key)})"
            entry["value"]["query_node"] = parse_query(closed_rows)
    return print_query(query)


def add_open_minutes(database: Any, hours: OldRows, minutes: OldRows) -> OldRows:
    """Return the rows of the shipped ``hashtag_authors``, with the posts of the open rows of ``hashtag_minute``.

    The authors of both cannot be added up, so a row has the greater number.
    """
    database.execute(f"""
        CREATE TEMP TABLE __completed_hours AS
        SELECT network, hashtag, window_start, window_start + INTERVAL 1 HOUR AS window_end,
               sum(posts) AS posts, max(authors) AS authors, bool_and(final) AS final
        FROM (
            SELECT network, hashtag, window_start, posts, authors, final FROM {hours.table}
            UNION ALL
            SELECT network, hashtag, time_bucket(INTERVAL 1 HOUR, window_start), count, "distinct", final
            FROM {minutes.table} WHERE NOT final
        ) GROUP BY network, hashtag, window_start
    """)
    return replace(hours, table="__completed_hours")
