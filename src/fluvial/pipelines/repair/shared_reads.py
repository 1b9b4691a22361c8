"""Run several jobs of one partition side by side, so that the records which they have in common are read once."""

from collections.abc import Sequence

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.erased import select_records
from fluvial.pipelines.repair.protocol import Outcome
from fluvial.pipelines.repair.slices import Offsets, Read, Requests, Seek, resume


def share_reads(jobs: Sequence[Requests[Outcome]]) -> Requests[list[Outcome]]:
    """Yield the requests of jobs with their reads combined, and return their outcomes in the same order.

    If one job asks for the offsets 0 to 60 and another for 40 to 100, 0 to 100 are read, and each gets its own part.
    """
    outcomes: dict[int, Outcome] = {}
    while len(outcomes) < len(jobs):
        reads = []
        for number, requests in enumerate(jobs):
            if number in outcomes:
                continue
            while isinstance(step := resume(requests), Seek):
                yield step
            if isinstance(step, Read):
                reads.append(step)
            else:
                outcomes[number] = step
        if reads:
            yield reads[0] if len(reads) == 1 else _combine(reads)
    return [outcomes[number] for number in range(len(jobs))]


def _combine(reads: Sequence[Read]) -> Read:
    unfinished = [read for read in reads if read.ranges]

    def consume(records: RecordColumns) -> bool:
        unfinished[:] = [read for read in unfinished if _pass_on(records, read)]
        return bool(unfinished)

    return Read(_unite([offsets for read in reads for offsets in read.ranges]), consume)


def _pass_on(records: RecordColumns, read: Read) -> bool:
    """Give a request the records in its ranges, and return whether it wants more."""
    for first_row, end_row in np.searchsorted(records.offset, np.array(read.ranges)).tolist():
        if first_row < end_row and not read.consume(select_records(records, np.arange(first_row, end_row))):
            return False
    return any(end > records.next_offset for _, end in read.ranges)


def _unite(ranges: Sequence[Offsets]) -> list[Offsets]:
    """Return ascending ranges that have each of the given offsets once."""
    united: list[Offsets] = []
    for begin, end in sorted(ranges):
        if united and begin <= united[-1][1]:
            united[-1] = united[-1][0], max(united[-1][1], end)
        else:
            united.append((begin, end))
    return united
