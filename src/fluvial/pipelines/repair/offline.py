"""Run repairs without a worker, in the calling thread."""

from collections.abc import Callable, Iterable, Iterator

from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.pipelines.repair.protocol import Correction, EventCorrection, Outcome, repairs_in
from fluvial.pipelines.repair.slices import Offsets, Read, Requests, Surroundings, resume
from fluvial.stream_apps.worker.stage import PartitionStage

# Yields the batches of a range of the stage's partition. The last one may extend beyond its end.
ReadOffsets = Callable[[Offsets], Iterable[RecordColumns]]


def run_repairs(
    stage: PartitionStage, surroundings: Surroundings, read: ReadOffsets
) -> Iterator[Correction | EventCorrection]:
    """Yield the corrections of a stage until no repair is due. Each counts as published when the next one is asked for."""
    for repairs in repairs_in(stage).values():
        while (job := repairs.take_job()) is not None:
            outcome = answer_requests(repairs.recompute(job, stage, surroundings), read)
            yield from outcome.corrections
            repairs.settle(job, outcome)


def answer_requests(requests: Requests[Outcome], read: ReadOffsets) -> Outcome:
    """Run one recomputation to its end. A `Seek` keeps the offset 0, which rules out no record."""
    while not isinstance(step := resume(requests), Outcome):
        if isinstance(step, Read):
            for records in (before_offset(batch, end) for begin, end in step.ranges for batch in read((begin, end))):
                if not step.consume(records):
                    break
    return step
