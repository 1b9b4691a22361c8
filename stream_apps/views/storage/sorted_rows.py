"""The form in which lookups search a page, whether it is in memory, in an Arrow file, or in some parts of a Parquet file."""

from collections.abc import Callable

import pyarrow as pa

from fluvial.base.formats.columnar.columns import read_only
from fluvial.stream_apps.plan.views.nodes import POSITION, SCOPE


def _do_nothing() -> None:
    pass


class SortedRows:
    """Stored changes in the order of their keys, with the schema in which they were stored. There is at least one.

    Attributes:
        release: must be called after each use. The parts of a mapped file that were read count as memory until then.
    """

    def __init__(self, rows: pa.Table, release: Callable[[], None] = _do_nothing) -> None:
        batches = rows.to_batches()
        self.batch = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
        self.schema = rows.schema
        self.scopes = read_only(self.batch.column(SCOPE).to_numpy())
        self.positions = read_only(self.batch.column(POSITION).to_numpy())
        self.size_bytes: int = self.batch.get_total_buffer_size()
        self.release = release

    def keep_resident(self, reserve: Callable[[int, object], bool]) -> None:
        """Keep a mapped file resident if the budget has room for it. Otherwise each lookup causes page faults in every column."""
        if self.release is not _do_nothing and reserve(self.size_bytes, self):
            self.release = _do_nothing
