"""Decides when a router forwards a mark: after all records that were acknowledged before it. Nothing here performs I/O.

Any end offsets that were read after the mark was written cover these records. The earliest such end offsets count: a router that
lags would otherwise put its whole backlog before the mark, and the tasks could no longer cut that epoch out of their records.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.views.messages.forwarded_marks import ForwardedMark, drop_superseded_barriers
from fluvial.stream_apps.views.tables.origin_offsets import count_between

# Forgetting the oldest ends only delays their marks.
MAX_REMEMBERED_ENDS = 2_000


class _Ends(NamedTuple):
    """The end offsets of all partitions, read when all marks before ``mark_offset`` had been written."""

    mark_offset: int
    offsets: Sequence[int]


class MarkQueue:
    """The marks that a router has fetched, but not forwarded."""

    def __init__(self) -> None:
        self._marks = deque[ForwardedMark]()
        self._ends = deque[_Ends](maxlen=MAX_REMEMBERED_ENDS)
        # All records of the first partition before this offset are known to have been written.
        self._written_offset = 0

    def __bool__(self) -> bool:
        return bool(self._marks)

    @property
    def first_offset(self) -> int:
        """The offset of the oldest mark. There must be one."""
        return self._marks[0].offset

    def extend(self, marks: Iterable[ForwardedMark]) -> None:
        """Take the next marks."""
        for mark in marks:
            self._marks.append(mark)
            self._written_offset = max(self._written_offset, mark.offset + 1)

    def note_ends(self, end_offsets: Sequence[int]) -> None:
        """Note the end offsets of all partitions. They must have been read after all earlier calls."""
        # The partitions are not read at one moment, so the end offsets don't cover the marks that they show for the first time.
        if not self._ends or self._ends[-1].mark_offset < self._written_offset:
            self._ends.append(_Ends(self._written_offset, end_offsets))
        self._written_offset = max(self._written_offset, end_offsets[0])

    def take_due(self, routed_offsets: Sequence[int]) -> list[ProducerRecord]:
        """Remove the marks that may follow the packs up to some offsets, and return their records."""
        due_marks = []
        while self._ends and not count_between(routed_offsets, self._ends[0].offsets):
            ends = self._ends.popleft()
            while self._marks and self.first_offset < ends.mark_offset:
                due_marks.append(self._marks.popleft())
        return [record for mark in drop_superseded_barriers(due_marks) for record in mark.records]
