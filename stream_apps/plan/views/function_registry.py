"""Registers the user's Python functions in the DuckDB databases of this process, and reports the errors of their calls.

Databases are shared by all declarations of a process, and an earlier version of a view can run beside the present one. So a
database knows functions only by their stored names, which include a digest of the code, and so never change their meaning. A
shortage of memory is reported apart from other errors, because it is not the fault of a row.
"""

import errno
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import duckdb
import pyarrow as pa

from fluvial.base.diagnostics.function_waits import calling_function
from fluvial.base.diagnostics.running_code import track_call
from fluvial.base.formats.duckdb_connections import create_arrow_function
from fluvial.errors import ViewMemoryError
from fluvial.stream_apps.declare.sql.functions import Function, MissingFunction, restore_names
from fluvial.stream_apps.plan.views.function_values import WrongResultError, call_function

MAX_MESSAGE_LENGTH = 500
_MEMORY_HINT = "give the process more memory, or make the function need less"
_DUCKDB_PREFIX = re.compile(r"^.*Python exception occurred while executing the UDF: FunctionError: ")

# By stored name, in the order of their registration.
_functions: dict[str, Function[..., Any]] = {}
# How many of them each database has.
_installed_counts = WeakKeyDictionary[Any, int]()
_lock = threading.Lock()
_thread = threading.local()


class FunctionError(Exception):
    """A function has failed for some arguments. The message names it."""


def register_function(function: Function[..., Any]) -> None:
    """Make a function known to `install_functions`. DuckDB must accept its types."""
    with _lock:
        if not (isinstance(function, MissingFunction) and function.stored_name in _functions):
            _functions[function.stored_name] = function


def install_functions(database: Any) -> Any:
    """Define the registered functions that a database lacks, and return the database.

    It must have one thread, and be a connection rather than a cursor.
    """
    if _functions and _installed_counts.get(database, 0) < len(_functions):
        with _lock:
            for function in list(_functions.values())[_installed_counts.get(database, 0) :]:
                _install(database, function)
                _installed_counts[database] = _installed_counts.get(database, 0) + 1
    return database


def _install(database: Any, function: Function[..., Any]) -> None:
    name = function.stored_name
    parameters = [parameter.sql for parameter in function.signature.parameters]
    create_arrow_function(database, name, parameters, function.signature.result.sql, partial(_call_in_statement, name))


def _call_in_statement(name: str, columns: Sequence[pa.ChunkedArray], kind: pa.DataType) -> pa.Array:
    if shortages := getattr(_thread, "shortages", None):
        raise FunctionError(shortages[0].message)  # TRY repeats a failed vector row by row
    try:
        with calling_function(), track_call(_functions[name].name):
            return call_explaining_errors(_functions[name], columns, kind)
    except ViewMemoryError as error:
        if shortages is not None:  # a copy, because the traceback would keep what the function has allocated
            shortages.append(ViewMemoryError(error.message, hint=error.hint))
        raise FunctionError(error.message) from None


def call_explaining_errors(
    function: Function[..., Any], columns: Sequence[pa.ChunkedArray], kind: pa.DataType
) -> pa.Array:
    """Call a function for some columns, and return its results as an array of the Arrow type ``kind``.

    Raises:
        FunctionError: it fails for these arguments.
        ViewMemoryError: the function has run out of memory, which does not mean that the arguments are invalid.
    """
    try:
        return call_function(function, columns, kind)
    except (Exception, SystemExit) as error:  # noqa: BLE001 — the user's code may raise anything
        if any(map(_is_out_of_memory, _list_causes(error))):
            raise ViewMemoryError(f"function {function.name} has run out of memory", hint=_MEMORY_HINT) from None
        cause = str(error) if isinstance(error, WrongResultError) else f"{type(error).__name__}: {error}"
        cause = " ".join(cause.split()).removesuffix(":").encode(errors="replace").decode()
        raise FunctionError(f"function {function.name} failed: {cause[:MAX_MESSAGE_LENGTH]}") from None


def _list_causes(error: BaseException) -> list[BaseException]:
    causes = [error]
    while (cause := causes[-1].__cause__ or causes[-1].__context__) is not None and cause not in causes:
        causes.append(cause)
    return causes


def _is_out_of_memory(error: BaseException) -> bool:
    # Libraries such as PyTorch and DuckDB have classes of their own.
    is_memory_error = isinstance(error, MemoryError) or "OutOfMemory" in type(error).__name__
    return is_memory_error or (isinstance(error, OSError) and error.errno == errno.ENOMEM)


@contextmanager
def watch_memory() -> Iterator[None]:
    """Detect the Python functions that run out of memory in the statements which this thread runs in the block.

    Raises:
        ViewMemoryError: a function has run out of memory, even if ``TRY`` or the optimizer has hidden that.
    """
    outer_shortages = getattr(_thread, "shortages", None)
    shortages: list[ViewMemoryError] = []
    _thread.shortages = shortages
    try:
        yield
    except duckdb.Error:
        if not shortages:
            raise
    finally:
        _thread.shortages = outer_shortages
    if shortages:
        raise shortages[0]


def describe_error(error: Exception) -> str:
    """Return the first line of an error of DuckDB, or what a function has raised in its statement."""
    return restore_names(_DUCKDB_PREFIX.sub("", str(error).splitlines()[0]))
