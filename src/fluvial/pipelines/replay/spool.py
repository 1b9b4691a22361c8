"""Keep the rows of a replay in a temporary file until all partitions are read."""

import os
import pickle
from collections import defaultdict
from collections.abc import Iterator, Mapping
from tempfile import SpooledTemporaryFile
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.records import I64, Column, Spans
from fluvial.base.formats.columnar.strings import joined
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.drivers.task import ReplayCounts, ReplayedRows
from fluvial.stream_apps.log.replays import ReplayError

# Above this size, the rows of a replay wait in a temporary file.
SPOOL_BYTES = 64 << 20


class RowSpool:
    """The recomputed rows and those of the table by source partition, in a temporary file. Only keys stay in memory."""

    # Stands for the partition of keys that have no recomputed rows.
    _NONE = -2

    def __init__(self, pipeline: PlannedPipeline) -> None:
        self._pipeline = pipeline
        self._file = _Pickles()
        # Rows of the table whose partitions are not known yet.
        self._unassigned = _Pickles()
        self._keys = Interner()
        # Keys get consecutive ids, so those of each partition are a range.
        self._key_ends: list[int] = []
        self._recomputed: dict[int, int] = {}
        self._present: dict[int, list[int]] = defaultdict(list)
        self._no_rows = pa.table({})
        self.counts = ReplayCounts()

    def close(self) -> None:
        """Delete the files."""
        self._file.close()
        self._unassigned.close()

    @property
    def partitions(self) -> list[int]:
        """The recomputed partitions."""
        return list(self._recomputed)

    def add_recomputed(self, partition: int, rows: ReplayedRows) -> None:
        """Store the result of a partition.

        Raises:
            ReplayError: a key also has events in another partition; each alone would produce an incomplete row.
        """
        keys = rows.keys
        others = self._partitions_of(keys)
        if len(shared := np.flatnonzero(others != self._NONE)):
            key = (keys.bytes_at(int(shared[0])) or b"").decode(errors="replace")
            raise ReplayError(
                f"key {key} has events in partitions {others[shared[0]]} and {partition} of {self._pipeline.source}: "
                "partitions were added, or producers use different partitioners",
                hint="use --across-partitions to combine a key's events from all partitions",
            )
        self._key_ends.append(self._keys.count)
        self._recomputed[partition] = self._file.store(rows.columns)
        self.counts += rows.counts

    def add_present(self, rows: pa.Table) -> None:
        """Store rows of the table, before or after the recomputed ones."""
        self._no_rows = rows.schema.empty_table()
        if len(rows):
            self._unassigned.store(rows)

    def assign_present(self) -> None:
        """Assign the rows of the table so far to partitions. All recomputed rows must have been added."""
        for position in self._unassigned.positions:
            self._assign(self._unassigned.load(position))
        self._unassigned.clear()

    def _assign(self, rows: pa.Table) -> None:
        """Store rows of the table by partition. Their keys decide, because source partitions may change."""
        parts = [spans_from_arrow(rows[name].cast(pa.string()).fill_null("")) for name in self._pipeline.key]
        keys = joined(parts) if parts else repeat_text("", len(rows))
        partitions = self._partitions_of(keys)
        for partition in np.unique(partitions).tolist():
            self._present[partition].append(self._file.store(rows.filter(partitions == partition)))

    def load(self, partition: int) -> tuple[Mapping[str, Column], pa.Table]:
        """Return the recomputed rows of a partition, and the table's rows with its keys."""
        self.assign_present()
        present = pa.concat_tables([self._no_rows, *map(self._file.load, self._present[partition])])
        return self._file.load(self._recomputed[partition]), present.combine_chunks()

    def other_rows(self) -> Iterator[pa.Table]:
        """Yield the table's rows with keys of no recomputed partition."""
        self.assign_present()
        return map(self._file.load, self._present[self._NONE])

    def _partitions_of(self, keys: Spans) -> I64:
        at = np.searchsorted(np.array(self._key_ends, np.int64), self._keys.ids([keys]), side="right")
        return np.array([*self._recomputed, self._NONE], np.int64)[at]


class _Pickles:
    """Objects in a temporary file, at their ``positions``."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(SPOOL_BYTES)  # noqa: SIM115 — see `close`
        self.positions: list[int] = []

    def close(self) -> None:
        self._file.close()

    def clear(self) -> None:
        self._file.truncate(0)
        self.positions = []

    def store(self, rows: object) -> int:
        try:
            position = self._file.seek(0, os.SEEK_END)
            pickle.dump(rows, self._file, pickle.HIGHEST_PROTOCOL)
        except OSError as e:
            raise ReplayError(
                f"cannot write the replay's temporary file: {e.strerror or e}",
                hint="set TMPDIR to a directory with more space, or replay a shorter range",
            ) from None
        self.positions.append(position)
        return position

    def load(self, position: int) -> Any:
        self._file.seek(position)
        return pickle.load(self._file)  # noqa: S301 — written by this process, and the file has no name
