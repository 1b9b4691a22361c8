"""Opens DuckDB. No database of fluvial can read files, use the network, load extensions or change its settings."""

from collections.abc import Callable, Sequence
from inspect import Parameter, Signature
from typing import Any

import duckdb


def connect_duckdb(
    memory_limit: str | None = None,
    *,
    threads: int = 1,
    spill_folder: str = "",
    file: str = ":memory:",
    setup: str = "",
) -> Any:
    """Return a database in UTC. The statements of ``setup`` run before its settings are locked.

    With one thread, equal input gives equal sums of doubles, and breaks ties equally.
    """
    database = duckdb.connect(
        file,
        config={
            **({"memory_limit": memory_limit} if memory_limit else {}),
            "threads": threads,
            "temp_directory": spill_folder,
            "python_enable_replacements": False,
            "autoload_known_extensions": False,
            "autoinstall_known_extensions": False,
            "allow_persistent_secrets": False,
            # DuckDB takes an Arrow stream for a tiny table, and would compare all pairs of rows in an ASOF join.
            "asof_loop_join_threshold": 0,
            # It turns some means of decimals into a division of doubles, so that 2.075 is rounded to 2.07.
            "disabled_optimizers": "aggregate_function_rewriter",
        },
    )
    database.execute(
        f"""SET GLOBAL TimeZone = 'UTC'; SET GLOBAL Calendar = 'gregorian'; {setup};
        SET enable_external_access = false; SET lock_configuration = true"""
    ).fetchall()
    return database


def create_arrow_function(
    database: Any, name: str, parameters: Sequence[str], result: str, call: Callable[[Sequence[Any], Any], Any]
) -> None:
    """Define a SQL function that works on Arrow columns. ``parameters`` and ``result`` are SQL types.

    ``call`` gets the columns of the arguments, nulls included, and the Arrow type to return.
    """
    result_type = database.sqltype(result)
    [kind] = database.sql(f"SELECT NULL::{result_type}").to_arrow_table().schema.types

    def call_with_columns(*columns: Any) -> Any:
        return call(columns, kind)

    # DuckDB counts the parameters.
    names = (f"column{number}" for number in range(len(parameters)))
    vars(call_with_columns)["__signature__"] = Signature([Parameter(one, Parameter.POSITIONAL_ONLY) for one in names])
    parameter_types = list(map(database.sqltype, parameters))
    database.create_function(
        name, call_with_columns, parameter_types, result_type, type="arrow", null_handling="special"
    )
