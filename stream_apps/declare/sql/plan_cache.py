"""Keeps the plans of views in files, so that a command only plans the views that were edited.

A file is named by a digest of all that its plan depends on: the inputs, fluvial's code, and the versions of DuckDB and Python.
So it cannot be outdated, and can be deleted at any time. Loading a pickle can run code, so the folder is private to the user.

Declarations and the plans of other views are not copied into a file. It refers to the caller's "shared" objects, which keep their
identity and have the present line numbers.
"""

import hashlib
import io
import logging
import os
import pickle
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cache
from pathlib import Path
from typing import cast

import duckdb

from fluvial.base import own_process
from fluvial.errors import FluvialError
from fluvial.paths import list_source_files, private_folder
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.version import __version__

log = logging.getLogger(__name__)

MAX_FILES = 4_000
_CHECKSUM_BYTES = 32


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, shared: Sequence[object]) -> None:
        super().__init__(file)
        self._numbers = {id(one): number for number, one in enumerate(shared)}

    def persistent_id(self, value: object) -> int | None:
        if isinstance(value, Location) and value != Location():
            raise pickle.PicklingError("an edit above it would move this location")
        return self._numbers.get(id(value))


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, shared: Sequence[object]) -> None:
        super().__init__(file)
        self._shared = shared

    def persistent_load(self, number: int) -> object:
        return self._shared[number]


def load_or_compute[T](compute: Callable[[], T], inputs: object, shared: Sequence[object] = ()) -> T:
    """Return the result of a function that depends only on some inputs, from the cache if it is there.

    The inputs consist of dataclasses, sequences and plain values. Objects in ``shared`` are stored as their index in that
    list, and so are taken from the caller's list when the result is loaded. Errors are not cached.
    """
    if own_process.started_ns is None or (code_digest := _digest_code(own_process.started_ns)) is None:
        return compute()
    name = hashlib.sha256(code_digest + repr(_describe(inputs)).encode()).hexdigest()
    with suppress(OSError, FluvialError):
        stored = (private_folder("plans") / name).read_bytes()
        content = stored[_CHECKSUM_BYTES:]
        # Another process may be writing it, or have been killed at that.
        if hashlib.sha256(content).digest() == stored[:_CHECKSUM_BYTES]:
            return cast(T, _Unpickler(io.BytesIO(content), shared).load())
    result = compute()
    try:
        _store(private_folder("plans") / name, result, shared)
    except (OSError, FluvialError, pickle.PicklingError, RecursionError) as error:
        log.debug("a plan is not cached: %s", error)
    return result


def _store(path: Path, result: object, shared: Sequence[object]) -> None:
    stream = io.BytesIO()
    _Pickler(stream, shared).dump(result)
    content = stream.getvalue()
    _remove_oldest_files(path.parent)
    path.write_bytes(hashlib.sha256(content).digest() + content)


@cache
def _remove_oldest_files(folder: Path) -> None:
    """Delete all but the newest `MAX_FILES` files. It runs only once in each process."""
    for path in sorted(folder.iterdir(), key=os.path.getmtime)[:-MAX_FILES]:
        path.unlink(missing_ok=True)


def _describe(value: object) -> object:
    """Return all fields except locations. The `repr` of a declaration leaves out some that matter."""
    if isinstance(value, Location):
        return None
    if is_dataclass(value):
        return [type(value).__name__, *(_describe(getattr(value, field.name)) for field in fields(value))]
    if isinstance(value, tuple | list):
        return [_describe(item) for item in value]
    return value


@cache
def _digest_code(started_ns: int) -> bytes | None:
    """Return a digest of fluvial's source files and the versions of Python and DuckDB.

    Return None if a file has changed since the start of the process, which may have loaded its old code.
    """
    digest = hashlib.sha256(f"{sys.version} {__version__} {duckdb.__version__}".encode())
    for path in list_source_files():
        try:
            status = os.stat(path)
        except OSError:
            return None
        if started_ns < status.st_ctime_ns <= time.time_ns():
            return None
        # No program can change a file and keep its ctime.
        digest.update(f"{path!a} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}".encode())
    return digest.digest()
