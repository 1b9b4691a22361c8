"""The DuckDB database in which views are planned, computed and audited. It has no access to files, network or extensions."""

from typing import Any

import duckdb

from fluvial.stream_apps.views.plan.memory_meter import install_meter

# These definitions are the meaning of hopping and session windows.
WINDOW_MACROS = """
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
MACRO_PARAMETERS = {
    "hop": ("events", "time_column", "size", "step"),
    "session": ("events", "session_key", "time_column", "gap"),
}


def open_database(memory_bytes: int, spill_folder: str = "") -> Any:
    """Return a database in memory. It has one thread, so equal input gives equal sums of doubles and breaks ties equally."""
    database = duckdb.connect(
        config={
            "threads": 1,
            "memory_limit": f"{memory_bytes}B",
            "temp_directory": spill_folder,
            "python_enable_replacements": False,
            "autoload_known_extensions": False,
            "autoinstall_known_extensions": False,
            "allow_persistent_secrets": False,
            # DuckDB takes an Arrow stream for a tiny table, and would compare all pairs of rows in an ASOF join.
            "asof_loop_join_threshold": 0,
        }
    )
    database.execute(
        f"""SET GLOBAL TimeZone = 'UTC'; SET GLOBAL Calendar = 'gregorian'; SET GLOBAL arrow_large_buffer_size = true;
        {WINDOW_MACROS} SET enable_external_access = false; SET lock_configuration = true"""
    ).fetchall()
    install_meter(database)
    return database


def quote_name(name: str) -> str:
    """Return a name as an identifier."""
    return '"' + name.replace('"', '""') + '"'


def quote_text(text: str) -> str:
    """Return a text as a literal."""
    return "'" + text.replace("'", "''") + "'"
