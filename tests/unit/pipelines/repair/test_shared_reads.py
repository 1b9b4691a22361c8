"""Jobs that share their reads get the same records as they do alone."""

from collections.abc import Iterator

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.pipelines.operators.windows.repair.pending import blank_entries
from fluvial.pipelines.repair.protocol import Outcome
from fluvial.pipelines.repair.shared_reads import share_reads
from fluvial.pipelines.repair.slices import Offsets, Read, Requests, Seek, resume

BATCH_OFFSETS = 4


def job(*passes: list[Offsets], enough: int = 100) -> Requests[Outcome]:
    """Seek, read each list of ranges, and return the answer of the seek and all offsets as the corrected state."""
    seek = Seek(0)
    yield seek
    offsets = []

    def consume(records: RecordColumns) -> bool:
        offsets.extend(records.offset.tolist())
        return len(offsets) < enough

    for ranges in passes:
        yield Read(ranges, consume)
    return Outcome(blank_entries(0), blank_entries(0), corrected_state=[seek.offset, offsets])


def batches(ranges: list[Offsets]) -> Iterator[RecordColumns]:
    for begin, end in ranges:
        for first in range(begin, end, BATCH_OFFSETS):
            offsets = range(first, min(first + BATCH_OFFSETS, end))
            records = [PlainRecord(offset=offset, timestamp=0, key=None, value=b"", headers=()) for offset in offsets]
            yield columns_of("topic", 0, records, offsets.stop)


def run(*jobs: Requests[Outcome]) -> tuple[list[list[int]], int]:
    """Return the offsets that each job has got, and how many records were read."""
    requests = share_reads(jobs)
    read_records = 0
    while not isinstance(step := resume(requests), list):
        if isinstance(step, Seek):
            step.offset = 7
            continue
        for records in batches(step.ranges):
            read_records += len(records)
            if not step.consume(records):
                break
    assert all(outcome.corrected_state[0] == 7 for outcome in step)
    return [outcome.corrected_state[1] for outcome in step], read_records


def test_each_job_gets_only_its_own_offsets_and_common_ones_are_read_once() -> None:
    offsets, read_records = run(job([(0, 6)]), job([(1, 2), (3, 5), (20, 22)]), job([]), job())
    assert offsets == [[0, 1, 2, 3, 4, 5], [1, 3, 4, 20, 21], [], []]
    assert read_records == 8


def test_a_job_can_read_again_after_the_others_have_ended() -> None:
    assert run(job([(0, 2)], [(0, 3)]), job([(1, 2)])) == ([[0, 1, 0, 1, 2], [1]], 5)


def test_reading_ends_when_no_job_wants_more() -> None:
    assert run(job([(0, 80)], enough=1), job([(6, 7)])) == ([[0, 1, 2, 3], [6]], 8)
