"""The interface of a stage's operators, and what flows through them.

The `Operator` of a table or view (a step) gets each batch as a `Flow`, and adds what is to be published to a `StageOutput`. A
stage calls its methods in this order::

    __init__     once, with its step and an `OperatorContext`, when the worker is assigned the partition
    restore      at most once, if the checkpoint has a state with the operator's name
    process      for each batch, in the order of offsets            ┐
    flush        between batches                                    ├ any number of times
    state        between batches, for a checkpoint                  ┘

Calls come from the worker's threads, apart from flushes, and never two at a time. They may use the processor for as long as a
batch needs, but must not wait for a server: a rebalance waits for them. An exception stops the worker, and the partition
continues from its checkpoint. There is no call at the end, because a process can be killed at any time.

**State and output must be a function of the log up to an offset.** Clocks and the boundaries of batches may decide when a row
is published, but never what a row with a given version contains. That is why output may be repeated after a crash, and why two
workers may briefly run the same partition.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from numpy.typing import NDArray

from fluvial.base.diagnostics.metrics import MetricSpec
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.records import I64, Column, RecordColumns, Spans
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.operators.flush import Flush
from fluvial.stream_apps.worker.usage import PartitionUsage
from fluvial.stream_apps.worker.validation import Rejection

Arrays = Mapping[str, NDArray[Any]]


class CollectedRecords(ABC):
    """Records for one topic, to which several operators add."""

    topic: str

    @abstractmethod
    def encode(self, schema_id: int) -> "EncodedRecords":
        """Return all records, after the last operator."""


@dataclass(frozen=True, slots=True)
class EncodedColumns:
    """Encoded records for one topic, as columns."""

    topic: str
    keys: Spans
    values: Spans


@dataclass(frozen=True, slots=True)
class EncodedRecords:
    """A few encoded records, with headers or a given partition."""

    topic: str
    records: list[ProducerRecord]


class ResultChanges(ABC):
    """Upserts and deletions for a result topic, in a form that only their operator knows."""

    @abstractmethod
    def encode(
        self, encoders: Mapping[str, Encoder], source_topic: str, failures: list[DeadLetter]
    ) -> Iterator[EncodedColumns | EncodedRecords]:
        """Yield the records in their order, and report the rows that cannot be published in ``failures``."""


@dataclass(frozen=True, slots=True)
class StageOutput:
    """The output of a batch. Publish all of it before acknowledging the batch or writing a checkpoint that covers it."""

    dead: list[DeadLetter] = field(default_factory=list)
    alerts: list[Mapping[str, Column]] = field(default_factory=list)
    # The number of input records.
    records: int = 0
    # Records to which several views add, such as those of the shuffle topic.
    plain: list[CollectedRecords] = field(default_factory=list)
    changes: list[ResultChanges] = field(default_factory=list)
    # Increments of counters: the metric, its label values and the amount.
    counts: list[tuple[MetricSpec, tuple[str, ...], int]] = field(default_factory=list)
    # Records for the stage's own partition.
    marks: list[ProducerRecord] = field(default_factory=list)
    # Reports of rows for which an expression fails. Their records are valid, so the ledger does not count them.
    failures: list[DeadLetter] = field(default_factory=list)


def ignore_progress() -> None:
    """Do nothing: outside a worker, nobody watches a stage."""


@dataclass(slots=True)
class Flow:
    """A batch on its way through the operator of one branch.

    Attributes:
        records: the fetched records.
        batch: the valid ones among them that the branch has not processed yet.
        log_end: the end of the partition when they were fetched.
        output: what the operator publishes.
        rejections: the events that are invalid for the operator.
        report_progress: call it between the parts of a long batch, or the worker counts as stalled. It raises an exception if
            the worker has dropped the partition meanwhile.
        computed: this branch's result of the work that the partition's tables and views do together, before the operators run.
        slots: in a task topic, where each record is a pack of many: the positions of the packed records that the table has
            taken. A slot is the offset of a pack and an index in it. Rejections then name slots instead of offsets.
    """

    records: RecordColumns
    batch: StageBatch
    log_end: int
    output: StageOutput
    rejections: list[Rejection] = field(default_factory=list)
    report_progress: Callable[[], None] = ignore_progress
    computed: Any = None
    slots: list[I64] = field(default_factory=list)

    @property
    def is_backlog(self) -> bool:
        """Whether the partition already has records after these."""
        return self.records.next_offset < self.log_end


@dataclass(frozen=True, slots=True)
class OperatorContext:
    """What an operator needs to know about the place where it runs.

    Attributes:
        plan: the plan of the topic, with all of its steps.
        partition: the number of the partition.
        generation: the generation of the step. Together with an offset, it is the version of a row.
        deployment: the record of the deployment, with its rebuilds.
        partitions: the number of partitions of each topic that workers read.
        usage: where views note what they cost.
        predecessor: during a reload, the operator whose state the new one is about to get. The predecessor never runs again.
    """

    plan: TopicPlan
    partition: int
    generation: int
    deployment: DeploymentRecord
    partitions: Mapping[str, int]
    settings: WorkerSettings
    usage: PartitionUsage = field(default_factory=PartitionUsage)
    predecessor: "Operator | None" = None


class Operator(ABC):
    """Executes one step of the plan in one partition. It begins with an empty state.

    Attributes:
        name: the name of the step.
        digest: covers all that gives the state its meaning. A worker refuses a checkpoint with another one.
        reports_lag: whether a gauge has the age of the oldest record that it has not read or published.
        dirty_since_ms: for that gauge, Kafka's timestamp of the oldest processed record that its output does not cover yet.
        has_temporary_files: whether a checkpoint would now upload much that it is about to discard.
        erasures: how often an erasure has changed its state in this process. No earlier checkpoint may stay after that.
        shares: the name of its source (the table of a view), once it uses that state instead of its own copy.
    """

    name: str
    digest: str
    reports_lag = False
    dirty_since_ms: int | None = None
    has_temporary_files = False
    erasures: int = 0
    shares: str | None = None

    @abstractmethod
    def process(self, flow: Flow) -> None:
        """Update the state with ``flow.batch``, and add what is to be published to ``flow.output``.

        The batch has each valid record once, in the order of offsets; it may be empty. An event that was sent twice is two
        records. Only those whose ``kind`` is `batch.EVENT` have values in ``events``, the others
        are marks or erased. Other operators get the same arrays, so do not change them. Report events that are invalid for
        this operator in ``flow.rejections``: they become dead letters.
        """

    @property
    def sends_for(self) -> list[tuple[str, int]]:
        """The other views, with their generations, in whose names it sends shuffled records. It must read the same events."""
        return []

    def skip(self, offsets: int) -> None:
        """Note that it never gets the next offsets: Kafka has deleted them, and the user has accepted that."""
        return

    def flush(self, request: Flush, output: StageOutput) -> None:
        """Add the marks that are due to ``output``. It runs in the event loop, so it must take hardly any time."""
        return

    def state(self) -> State:
        """Return a copy of the state as named arrays and segments.

        The partition waits meanwhile. The copy is stored in the background, once Kafka has acknowledged all earlier output.
        """
        return {}

    def summarize(self) -> dict[str, Any]:
        """Return plain values for its component in a checkpoint's manifest, which commands read without loading the state."""
        return {}

    def share(self, source: "Operator") -> None:
        """Use the state of another operator as that of its source table, instead of an equal copy. This may precede `restore`."""
        raise NotImplementedError(f"{self.name} has no source")

    def check_libraries(self, stored_digest: str) -> None:
        """Raise a `CheckpointError` if a stored digest differs because another version of a library is installed."""
        return

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned, in this release or an earlier one. Copy the arrays that will change."""
        return

    def state_bytes(self) -> int:
        """Return the approximate size of `state`. Unlike the other methods, this is also called during `process`."""
        return 0

    def ledger(self) -> dict[str, int] | None:
        """Return how many valid records had each outcome; None for no line in the ledger.

        Each record counts once, as ``ticks`` (marks), ``aggregated``, ``duplicates`` or ``filtered``. The counts are part of
        the state.
        """
        return None

    def list_counters(self) -> list[tuple[MetricSpec, tuple[str, ...]]]:
        """Return the metrics and label values of its `StageOutput.counts`, so that these start at 0."""
        return []

    def gauges(self) -> Mapping[MetricSpec, float]:
        """Return the values of metrics whose only label is the step's name. Those of all partitions are added."""
        return {}
