"""An index of a view's keys, with which `key_search` finds those that begin with a prefix.

It is built from the view's saved rows, and from their tail, which is in memory. The keys of each file are sorted as text, and
kept in a temporary file that is mapped into memory.
"""

import mmap
import os
import tempfile
import threading
from bisect import bisect_left
from collections.abc import Callable
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.results.layout import ViewLayout
from fluvial.errors import StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.views.saved.current import CurrentRows, SavedFiles
from fluvial.stream_apps.views.saved.turns import take_turn


class Candidates(NamedTuple):
    """Keys as text, in order. Unless ``is_exact``, some may have only deleted or expired rows."""

    keys: list[str]
    is_exact: bool


class _FileKeys(NamedTuple):
    keys: pa.Array
    has_tombstones: bool


class KeyIndex:
    """Has every key of a view, and perhaps some whose rows are deleted or expired. Thread-safe and blocking.

    Each saved file has a list of keys of its own. So no list is larger than a file, and only new files must be indexed.
    """

    def __init__(self, settings: Settings) -> None:
        cache = settings.worker.view_cache_dir
        self._folder = cache if cache and os.access(cache, os.W_OK) else None  # in containers, /tmp is often memory
        self._lock = threading.Lock()
        self._keys_by_file: dict[str, _FileKeys] = {}

    @property
    def key_count(self) -> int:
        """The number of keys in all lists."""
        return sum(len(file.keys) for file in list(self._keys_by_file.values()))

    def list_keys(self, rows: CurrentRows, low: str, high: str, limit: int, check: Callable[[], None]) -> Candidates:
        """Return the first ``limit`` keys with ``low`` ≤ text < ``high``. ``check`` can end the call with an exception.

        Raises:
            StorageError: a file is not available, or the disk is full.
        """
        layout = rows.files.saved.layout
        files = self._update(rows.files, check)
        in_tail = _print_keys(layout, rows.tail)
        parts = [in_tail.filter(pc.and_(pc.greater_equal(in_tail, low), pc.less(in_tail, high)))]
        for keys, _ in files:
            begin, end = (bisect_left(keys, bound, key=pa.StringScalar.as_py) for bound in (low, high))
            if end - begin > limit:  # so the other files need not give later keys either
                end = begin + limit
                high = keys[end].as_py()
            parts.append(keys[begin:end])
        found = pa.concat_arrays(parts)
        found = found.filter(pc.less(found, high)).unique().sort()
        has_tombstones = len(in_tail) < len(rows.tail) or any(file.has_tombstones for file in files)
        return Candidates(found[:limit].to_pylist(), not has_tombstones and not layout.retention_ms)

    def _update(self, files: SavedFiles, check: Callable[[], None]) -> list[_FileKeys]:
        """Index the new files, forget those that are gone, and return the keys of each file."""
        with take_turn(self._lock, check):
            known = self._keys_by_file
            self._keys_by_file = {file.name: known[file.name] for file in files.files if file.name in known}
            for file in files.files:
                if file.name not in self._keys_by_file:
                    check()
                    self._keys_by_file[file.name] = self._index_file(files, file)
            return list(self._keys_by_file.values())

    def _index_file(self, files: SavedFiles, file: StoredFile) -> _FileKeys:
        layout = files.saved.layout
        entries = files.read(file, layout.key)
        texts = _print_keys(layout, entries)
        keys = pa.record_batch({"key": texts.unique().sort()})
        try:
            # It has no name, so no crash leaves keys behind.
            with tempfile.TemporaryFile(dir=self._folder) as spool:
                spool.write(keys.serialize())
                spool.flush()
                mapped = mmap.mmap(spool.fileno(), 0, access=mmap.ACCESS_READ)
        except OSError as error:
            raise StorageError(
                f"cannot index the keys of a view: {error}",
                hint="set worker.view_cache_dir to a directory with more space",
            ) from None
        return _FileKeys(pa.ipc.read_record_batch(pa.py_buffer(mapped), keys.schema)[0], len(texts) < len(entries))


def _print_keys(layout: ViewLayout, entries: pa.Table) -> pa.Array:
    """Return the `key_text` of all entries but tombstones."""
    parts = []
    for name in layout.key:
        texts = entries[name].combine_chunks().cast(pa.string())
        if layout.cql_types[name] == "boolean":
            texts = pc.ascii_capitalize(texts)
        elif layout.cql_types[name] == "text":
            texts = pc.replace_substring(pc.replace_substring(texts, "%", "%25"), ",", "%2C")
        parts.append(texts)
    return pc.binary_join_element_wise(*parts, ",").drop_null()
