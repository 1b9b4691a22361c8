"""What an operator offers as its ``repairs``, so that results are corrected after it has published them.

The operator invalidates results by noting entries: a key and a range of event time. A driver does the rest, in a worker
`service.RepairService` and elsewhere `offline.run_repairs`. For an event of 10:05 that arrives after its hour has closed:

1. The operator notes the entry (key, 10:05, 10:05). It is now `Repairs.due`.
2. `Repairs.take_job` returns a job with that entry. The operator has processed the offsets before 900, say.
3. `Repairs.recompute` asks for the records before offset 900 that have events from 10:00 to 11:00, and returns the hour's row.
4. The driver publishes the row with the version 900, which is above that of every live row so far.
5. `Repairs.settle` removes the entry. Until then it is in every checkpoint, so a failure only repeats the job.

To implement it, derive from `queue.RepairQueue`. `operators/join/pending.py` is a short example.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import Column
from fluvial.pipelines.aggregates.named import state_column
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.repair.index import TimeIndex
from fluvial.pipelines.repair.slices import Requests, Surroundings
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.operators.protocol import Operator

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.stage import PartitionStage


@dataclass(frozen=True, slots=True)
class Correction:
    """Rows that replace those in a pipeline's table.

    Attributes:
        pipeline: the pipeline.
        rows: the columns of its result schema, and the states that rollups merge.
        deleted: key, window, generation, source partition and source offset of the rows that must no longer exist.
    """

    pipeline: PlannedPipeline
    rows: Mapping[str, Column]
    deleted: Mapping[str, Column]

    @property
    def result_rows(self) -> dict[str, Column]:
        """The rows without states."""
        return without_states(self.pipeline, self.rows)


@dataclass(frozen=True, slots=True)
class EventCorrection:
    """New versions of events that an operator has copied to another topic, such as joined events.

    Attributes:
        rekey: what copies them.
        events: numbered by their offsets, with ``source_partition`` and ``source_offset`` as rows have them.
        constant_fields: the fields that are equal in all versions of an event.
    """

    rekey: PlannedRekey
    events: StageBatch
    constant_fields: frozenset[str]


def without_states(pipeline: PlannedPipeline, rows: Mapping[str, Column]) -> dict[str, Column]:
    """Return the columns of the result schema."""
    states = set(map(state_column, pipeline.named_aggregates))
    return {name: column for name, column in rows.items() if name not in states}


@dataclass(frozen=True, slots=True)
class Job:
    """Entries to recompute from the log before ``index.end``. An operator's subclass adds copies of the state that it needs.

    Attributes:
        pipeline: whose results are repaired. Its source is the topic to read.
        generation: that of the live results.
        entries: at least one. `queue.RepairQueue` describes their fields.
        index: a copy of the partition's index, in which the job may fill blanks.
    """

    pipeline: PlannedPipeline
    generation: int
    entries: Table
    index: TimeIndex


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a job. The events of its entries count as repaired, unless they are in one of the first two fields.

    Attributes:
        remaining: the entries that take the place of the job's in the queue.
        unrepairable: the entries whose results stay as they are, because the log lacks some of their events.
        corrections: what to publish.
        is_too_large: the job did not fit into memory and has corrected nothing. The next one will be smaller.
        corrected_state: what the operator wants to get back in `Repairs.settle`.
    """

    remaining: Table
    unrepairable: Table
    corrections: Sequence[Correction | EventCorrection] = ()
    is_too_large: bool = False
    corrected_state: Sequence[Table] = ()


class Repairs(Protocol):
    """The repairs of one operator in one partition. At most one job runs at a time, and no method does I/O.

    Attributes and properties may be read while another thread processes a batch.

    Attributes:
        pending: the number of events that the results still lack.
        finds_keys_first: a job may only find the keys for the next one, which should then follow without a pause.
    """

    pending: int
    finds_keys_first: bool

    @property
    def due(self) -> int:
        """About how many entries can be recomputed now, including those of a running job. Read after every batch."""

    @property
    def next_offset(self) -> int:
        """The offset before which a new job would include all events."""

    @property
    def counts(self) -> dict[str, int]:
        """For the ledger: the events by the outcome of their repair, and the entries that are due. Zeros are left out."""

    def take_job(self) -> Job | None:
        """Return the next job; None if nothing is due. Called between batches.

        If the previous job was not settled, its entries are due again.
        """

    def recompute(self, job: Any, stage: "PartitionStage", surroundings: Surroundings) -> Requests[Outcome]:
        """Yield the reads that a job from `take_job` needs, and return its outcome. May compute for a long time.

        Batches are processed meanwhile, so it must not use anything of the operator or the stage that they change.
        """

    def settle(self, job: Job, outcome: Outcome) -> None:
        """Finish the last job. Called between batches, after Kafka has acknowledged all its corrections."""


class RepairedOperator(Operator):
    """An operator whose published rows can become outdated.

    Attributes:
        repairs: its invalidations: the keys and times whose published rows later records have made outdated. `process` adds
            to them, and the repair service recomputes them from the log. None if `process` leaves no row outdated.
    """

    repairs: Repairs | None = None

    def count_corrections(self) -> dict[str, int] | None:
        return None if self.repairs is None else self.repairs.counts


def repairs_in(stage: "PartitionStage") -> dict[str, Repairs]:
    """Return the invalidations of the operators that have any, by the owner of their step."""
    return {
        branch.step.owner: branch.head.repairs
        for branch in stage.branches
        if isinstance(branch.head, RepairedOperator) and branch.head.repairs is not None
    }
