"""The DuckDB database in which views are planned, computed and audited. It has no access to files, network or extensions.

Each such database defines fluvial's own functions: the window macros ``tumble``, ``hop`` and ``session``, the macros for time
series and sketches, the functions that meter memory, and the user's Python functions. `MACRO_PARAMETERS` lists the parameters of
each table macro.
"""

from typing import Any

from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.stream_apps.plan.views.built_in_macros import CREATE_BUILT_IN_MACROS
from fluvial.stream_apps.plan.views.function_registry import install_functions
from fluvial.stream_apps.plan.views.memory_meter import install_meter
from fluvial.stream_apps.plan.views.series_macros import NEIGHBOUR_MACROS, SERIES_MACROS

# These definitions are the meaning of windows. `tumble` replaces any window_start and window_end of its input, so that it can
# roll up smaller windows.
WINDOW_MACROS = """
CREATE MACRO tumble(events, time_column, size) AS TABLE
SELECT COLUMNS(lambda name: lower(name) NOT IN ('window_start', 'window_end')),
       time_bucket(size, time_column) AS window_start, time_bucket(size, time_column) + size AS window_end
FROM query_table(events);

CREATE MACRO hop(events, time_column, size, step) AS TABLE
SELECT *, window_start + size AS window_end
FROM query_table(events),
     unnest(generate_series(time_bucket(step, time_column - size) + step, time_column, step)) AS starts(window_start);

CREATE MACRO session(events, session_key, time_column, gap) AS TABLE
SELECT * EXCLUDE (__is_start, __session),
       min(time_column) OVER (PARTITION BY session_key, __session) AS window_start,
       max(time_column) OVER (PARTITION BY session_key, __session) + gap AS window_end
FROM (
    SELECT *, count(*) FILTER (__is_start) OVER (PARTITION BY session_key ORDER BY time_column) AS __session
    FROM (
        SELECT *, time_column > lag(time_column) OVER (PARTITION BY session_key ORDER BY time_column) + gap AS __is_start
        FROM query_table(events) WHERE time_column IS NOT NULL
    )
);
"""
WINDOW_MACROS += SERIES_MACROS
MACRO_PARAMETERS = {
    "tumble": ("events", "time_column", "size"),
    "hop": ("events", "time_column", "size", "step"),
    "session": ("events", "session_key", "time_column", "gap"),
} | {name: macro.parameters for name, macro in NEIGHBOUR_MACROS.items()}


def open_database(memory_bytes: int, spill_folder: str = "") -> Any:
    """Return a new database in memory, with one thread. Beyond ``memory_bytes``, it spills to ``spill_folder``, if any."""
    setup = f"SET GLOBAL arrow_large_buffer_size = true; {CREATE_BUILT_IN_MACROS} {WINDOW_MACROS}"
    database = connect_duckdb(f"{memory_bytes}B", spill_folder=spill_folder, setup=setup)
    install_meter(database)
    return install_functions(database)
