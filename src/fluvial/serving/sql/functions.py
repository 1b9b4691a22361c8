"""Runs the user's Python functions for SQL statements.

DuckDB runs in a sandbox, which never gets their code. It sends the arguments of each call to this process, which has loaded the
functions, and gets the results back.
"""

from collections.abc import Collection
from typing import Any

import pyarrow as pa

from fluvial.errors import ViewMemoryError
from fluvial.serving.sql.errors import LimitError, StatementError
from fluvial.stream_apps.declare.sql.functions import Function, MissingFunction


def answer_call(function: Function[..., Any], arguments: pa.Table) -> pa.Array | str:
    """Return the results of a function, or the message of its error.

    Raises:
        LimitError: it has run out of memory. The sandbox would let ``TRY`` hide that.
    """
    # These load DuckDB.
    from fluvial.stream_apps.plan.views.function_registry import FunctionError, call_explaining_errors
    from fluvial.stream_apps.plan.views.syntax import export_type

    signature = function.signature
    *kinds, result_kind = (export_type(one.sql)[1] for one in (*signature.parameters, signature.result))
    # As in a view: times are in UTC, whatever the zone of the statement.
    columns = [column.cast(kind) for column, kind in zip(arguments.columns, kinds, strict=True)]
    try:
        return call_explaining_errors(function, columns, result_kind)
    except FunctionError as error:
        return str(error)
    except ViewMemoryError as error:
        raise LimitError(error.message, hint=error.hint) from None


def refuse_calls(names: Collection[str], missing: Collection[Function[..., Any]]) -> None:
    """Raise a `StatementError` if a statement calls one of the ``missing`` functions, which this process cannot run.

    ``names`` are the functions that the statement calls, in lower case.
    """
    for function in missing:
        if function.name.lower() in names:
            if isinstance(function, MissingFunction):
                raise StatementError(function.problem, hint="call it in a materialized view, or use the applied files")
            raise StatementError(
                f"{function.name} is a Python function, which the API cannot run within its limits of time and memory",
                hint="call it in a materialized view and read that, or run the statement with `fluvial sql`",
            )
