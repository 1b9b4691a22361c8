"""Limits the dead letters of a partition. If most records are bad, a schema, a declaration or a producer is at fault.

Workers, sinks and copiers count each batch here before they process it. A record is "bad" if it would become a dead letter.
Records that exceed the limit are a bad range, unless a user has "passed" them, which exempts them from the limit. A "suspect"
batch is mostly bad but still within the limit: the reader then checks the following batches before it processes that one. The
limit only decides when a batch is processed, never what becomes of it. So output stays a function of the log.
"""

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.formats.columnar.records import I64, RecordColumns, RowError
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.transport.bad_ranges import BadRange, BadRangeError, RecordPlace
from fluvial.base.transport.commit_notes import shorten_error
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.passed_ranges import NOTHING_PASSED, PassedRanges

if TYPE_CHECKING:
    from fluvial.base.formats.packs import PackedRecords

RECENT_RECORDS = 10_000
# A batch with fewer bad records is not worth a look at the next ones, unless they are the first for a long time.
MIN_SUSPECT_RECORDS = 100
MIN_FIRST_SUSPECT_RECORDS = 3


@dataclass(frozen=True, slots=True)
class CheckedRecords:
    """A batch, and the errors of its bad records in their order.

    A task topic has packs, each of which bundles many records of a table. Then ``packed`` describes these, and ``records`` are
    the unpacked records, whose offsets are that of their pack, shifted by `SLOT_BITS`, plus their index in the pack.
    """

    records: RecordColumns
    errors: Sequence[RowError]
    packed: "PackedRecords | None" = None

    @property
    def next_offset(self) -> int:
        """The offset after the batch, in the partition that was read."""
        return self.records.next_offset >> self._slot_bits

    @property
    def _slot_bits(self) -> int:
        return 0 if self.packed is None else SLOT_BITS

    def find_read_offset(self, row: int) -> int:
        """Return the offset of a record, or of its pack."""
        return int(self.records.offset[row]) >> self._slot_bits

    def locate(self, rows: I64) -> tuple[I64, I64, I64]:
        """Return the partitions, offsets and timestamps that some records have in the topic to which they were first written."""
        timestamps = self.records.timestamp[rows]
        if self.packed is None:
            return np.full(len(rows), self.records.partition), self.records.offset[rows], timestamps
        entries = self.packed.entries[rows]
        return entries["partition"].astype(np.int64), entries["offset"].astype(np.int64), timestamps

    def find_place(self, row: int) -> RecordPlace:
        """Return the partition and offset of one record."""
        return RecordPlace(*(int(part[0]) for part in self.locate(np.array([row]))))


class SuspectBatchError(Exception):
    """A batch is within the limit, but may begin a bad range. Nothing of it was processed or counted."""

    def __init__(self, batch: CheckedRecords) -> None:
        super().__init__()
        self.batch = batch


@dataclass(frozen=True, slots=True)
class _Window:
    """A sliding window over the last `RECENT_RECORDS` records of a partition.

    Attributes:
        records: how many records were counted so far. They are numbered from 0.
        bad_numbers: the ascending numbers of the recent bad records.
        last_run: the number of consecutive bad records at the end.
    """

    records: int = 0
    bad_numbers: I64 = field(default_factory=lambda: np.zeros(0, np.int64))
    last_run: int = 0

    @property
    def has_bad_records(self) -> bool:
        """Whether any of the last `RECENT_RECORDS` is bad."""
        return bool(len(self.bad_numbers) and self.bad_numbers[-1] >= self.records - RECENT_RECORDS)

    def extend(self, records: int, bad_rows: I64) -> tuple[Self, int, int]:
        """Return the window after a batch, the longest run of bad records, and the most bad records in any `RECENT_RECORDS`."""
        total = self.records + records
        if not len(bad_rows):
            return type(self)(total, self.bad_numbers, 0 if records else self.last_run), 0, 0
        runs = np.diff(np.flatnonzero(np.diff(bad_rows) > 1), prepend=-1, append=len(bad_rows) - 1)
        if bad_rows[0] == 0:
            runs[0] += self.last_run
        numbers = np.concatenate([self.bad_numbers, self.records + bad_rows])
        counts = np.arange(1, len(numbers) + 1) - numbers.searchsorted(numbers - RECENT_RECORDS, side="right")
        is_judged = (numbers >= self.records) & (numbers >= RECENT_RECORDS - 1)
        last_run = int(runs[-1]) if bad_rows[-1] == records - 1 else 0
        window = type(self)(total, numbers[numbers >= total - RECENT_RECORDS], last_run)
        return window, int(runs.max()), int(counts[is_judged].max(initial=0))


_NO_ROWS = np.zeros(0, np.int64)


class DeadLetterLimit:
    """Refuses a batch of one partition at ``run`` consecutive bad records, or if over a ``ratio`` of the last 10,000 are bad.

    Attributes:
        bad_range: the range at which the partition is paused, or None. A batch in which the first record of that range is still
            bad is refused, however few other bad records it has.
        examined_before: no batch that ends at or before this offset is suspect. At first it is the maximum, and only a reader
            that can check the following batches lowers it.
    """

    def __init__(self, *, ratio: float, run: int, passed: PassedRanges = NOTHING_PASSED) -> None:
        self._ratio = ratio
        self._run = run
        self._passed = passed
        self._window = _Window()
        self.bad_range: BadRange | None = None
        self.examined_before = sys.maxsize

    def restore(self, bad_range: BadRange) -> None:
        """Continue the pause of an earlier process, unless that process had other limits."""
        if self.bad_range is None and bad_range.limits == (self._ratio, self._run):
            self.bad_range = bad_range

    def note(self, batch: CheckedRecords) -> None:
        """Count the next batch. Before it raises, it reads the passed ranges from Kafka again; only that blocks.

        Raises:
            BadRangeError: the limit is exceeded; the batch must not be acknowledged.
            SuspectBatchError: the batch is mostly bad, and ends after `examined_before`.
        """
        if not batch.errors and self.bad_range is None:
            self._window, *_ = self._window.extend(len(batch.records), _NO_ROWS)
            return
        try:
            self._window = self._count(batch)
        except BadRangeError, SuspectBatchError:
            self._passed.refresh()
            try:
                self._window = self._count(batch)
            except BadRangeError as error:
                self.bad_range = error.bad_range
                raise error from None
        if self.bad_range is not None and self.bad_range.read_offset < batch.next_offset:
            self.bad_range = None

    def needs_more(self, batches: Sequence[CheckedRecords]) -> bool:
        """Return whether a suspect batch and the next ones are within the limit so far, but mostly bad.

        Raises:
            BadRangeError: they exceed it.
        """
        counted = [self._drop_passed(batch) for batch in batches]
        try:
            self._extend(self._choose_window(batches[0], counted[0]), counted)
        except BadRangeError as error:
            self.bad_range = error.bad_range
            raise
        return self._are_mostly_bad(counted)

    def _count(self, batch: CheckedRecords) -> _Window:
        counted = self._drop_passed(batch)
        if self.bad_range is not None and (error := _find_error(counted, self.bad_range.first)):
            raise BadRangeError(replace(self.bad_range, error=_describe_error(error)))
        window = self._extend(self._choose_window(batch, counted), [counted])
        if batch.next_offset > self.examined_before and self._are_mostly_bad([counted]):
            raise SuspectBatchError(batch)
        return window

    def _choose_window(self, batch: CheckedRecords, counted: CheckedRecords) -> _Window:
        """Once a range is passed or corrected, the bad records before it must not count against those after it."""
        ends_pause = self.bad_range is not None and self.bad_range.read_offset < batch.next_offset
        return _Window() if ends_pause or len(counted.errors) < len(batch.errors) else self._window

    def _drop_passed(self, batch: CheckedRecords) -> CheckedRecords:
        if not self._passed.ranges or not batch.errors:
            return batch
        is_passed = self._passed.find_passed(batch.records.topic, *batch.locate(_list_rows(batch)))
        return CheckedRecords(
            batch.records, [batch.errors[i] for i in np.flatnonzero(~is_passed).tolist()], batch.packed
        )

    def _are_mostly_bad(self, batches: Sequence[CheckedRecords]) -> bool:
        """Good records before the first bad one say nothing about those that follow."""
        bad_count = sum(len(batch.errors) for batch in batches)
        min_count = MIN_SUSPECT_RECORDS if self._window.has_bad_records else MIN_FIRST_SUSPECT_RECORDS
        if bad_count < min_count or not batches[0].errors:
            return False
        return bad_count > self._ratio * (sum(len(batch.records) for batch in batches) - batches[0].errors[0].row)

    def _extend(self, window: _Window, batches: Sequence[CheckedRecords]) -> _Window:
        for batch in batches:
            window, longest_run, recent_count = window.extend(len(batch.records), _list_rows(batch))
            if longest_run >= self._run:
                raise BadRangeError(self._describe(batches, f"{longest_run:,} bad records in a row"))
            if recent_count > self._ratio * RECENT_RECORDS:
                raise BadRangeError(self._describe(batches, f"{recent_count:,} of {RECENT_RECORDS:,} records are bad"))
        return window

    def _describe(self, batches: Sequence[CheckedRecords], excess: str) -> BadRange:
        errors = [(batch, error) for batch in batches for error in batch.errors]
        [(usual_type, _)] = Counter(error.error_type for _, error in errors).most_common(1)
        first_batch, first = next((batch, error) for batch, error in errors if error.error_type == usual_type)
        last_batch, last = errors[-1]
        return BadRange(
            topic=first_batch.records.topic,
            first=first_batch.find_place(first.row),
            last=last_batch.find_place(last.row),
            excess=excess,
            error=_describe_error(first),
            read_offset=first_batch.find_read_offset(first.row),
            limits=(self._ratio, self._run),
        )


def _describe_error(error: RowError) -> str:
    return shorten_error(f"{error.error_type}: {error.message}")


def _list_rows(batch: CheckedRecords) -> I64:
    return np.fromiter((error.row for error in batch.errors), np.int64, len(batch.errors))


def _find_error(batch: CheckedRecords, place: RecordPlace) -> RowError | None:
    partitions, offsets, _ = batch.locate(_list_rows(batch))
    matches = np.flatnonzero((partitions == place.partition) & (offsets == place.offset))
    return batch.errors[matches[0]] if len(matches) else None


class DeadLetterLimits:
    """The limits of all partitions that one service reads. They outlast its assignments and reloads."""

    def __init__(self, *, ratio: float, run: int, passed: PassedRanges = NOTHING_PASSED) -> None:
        self._ratio = ratio
        self._run = run
        self.passed = passed
        self._limits: dict[PartitionId, DeadLetterLimit] = {}

    def open(self, topic: str, partition: int) -> DeadLetterLimit:
        """Return the limit of a partition."""
        if (topic, partition) not in self._limits:
            limit = DeadLetterLimit(ratio=self._ratio, run=self._run, passed=self.passed)
            self._limits.setdefault((topic, partition), limit)
        return self._limits[topic, partition]

    def find_bad_range(self, topic: str, partition: int) -> BadRange | None:
        """Return the bad range of a partition."""
        limit = self._limits.get((topic, partition))
        return None if limit is None else limit.bad_range

    def list_paused(self) -> list[PartitionId]:
        """Return the partitions that have a bad range. Any thread may call this."""
        return [place for place, limit in list(self._limits.items()) if limit.bad_range is not None]


def describe_pauses(group: str, bad_ranges: Iterable[BadRange]) -> MetricFamily:
    """Return the metric for the bad ranges of one process."""
    return MetricFamily(metrics.PAUSED_INPUT, Counter((group, bad_range.topic) for bad_range in bad_ranges))
