"""Handles the rollups that need special care when the pipelines of releases up to 0.6 are converted into views.

Such a rollup has only got the final rows of its source pipeline, whereas its view may compute the source from the events itself.
To compare the two, the source's open windows are left out of the view's query. For the shipped hashtag views, the open minutes
are added to the stored hours instead. `OldRows` are the stored rows of a pipeline, in DuckDB.
"""

# ruff: noqa: S608 -- all names are quoted

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from fluvial.operations.upgrade.old_rows import OldRows
from fluvial.stream_apps.plan.upgrade.carried_rows import list_names
from fluvial.stream_apps.plan.views.syntax import parse_query, print_query

# The view of a rollup computes the rows of its source in a WITH query, which has the source's name and this suffix.
_ROWS_SUFFIX = "__rows"
_COMPLETED_HOURS = "__completed_hours"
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


def complete_hashtag_hours(database: Any, hours: OldRows | None, minutes: OldRows) -> OldRows:
    """Return the rows of the shipped ``hashtag_authors``, with the posts of those rows of ``hashtag_minute`` that they lack.

    These are the open minutes, or all minutes if the release had no such ``hours``. The authors of several rows cannot be added
    up, so an hour gets the greatest number.
    """
    rows = f"""
        SELECT network, hashtag, time_bucket(INTERVAL 1 HOUR, window_start) AS window_start, count::DOUBLE AS posts,
               "distinct" AS authors, final
        FROM {minutes.table}
    """
    if hours is not None:
        rows += f" WHERE NOT final UNION ALL SELECT network, hashtag, window_start, posts, authors, final FROM {hours.table}"
    database.execute(f"""
        CREATE TEMP TABLE {_COMPLETED_HOURS} AS
        SELECT network, hashtag, window_start, window_start + INTERVAL 1 HOUR AS window_end,
               sum(posts) AS posts, max(authors) AS authors, bool_and(final) AS final
        FROM ({rows}) GROUP BY network, hashtag, window_start
    """)
    completed = database.table(_COMPLETED_HOURS)
    types = dict(zip(completed.columns, map(str, completed.types), strict=True))
    return OldRows(_COMPLETED_HOURS, types, minutes.primary_key, len(completed))
