"""The interface of a stage's operators, and what flows through them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from numpy.typing import NDArray

from fluvial.columnar.records import I64, Column, Mask, RecordColumns, Spans
from fluvial.engine.snapshots import SnapshotBuffer, State
from fluvial.engine.windows import Aggregated, StageBatch
from fluvial.plan.fingerprints import Fingerprint
from fluvial.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.validation import Rejection
from fluvial.transport.dead_letters import DeadLetter

Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Copies:
    """Records for a rekeyed topic.

    Attributes:
        rekey: the declaration of the topic.
        partition: the upstream partition.
        generation: that of the worker.
        columns: the records; empty if there are none. Fields without a column are null.
        watermark: the time (epoch ms) to announce to every partition of the topic after the records, if there is one.
    """

    rekey: PlannedRekey
    partition: int
    generation: int
    columns: Mapping[str, Column]
    watermark: int | None


@dataclass(frozen=True, slots=True)
class StageOutput:
    """The output of a batch. Publish all of it before acknowledging the batch or writing a checkpoint that covers it."""

    rows: list[tuple[PlannedPipeline, dict[str, Column]]] = field(default_factory=list)
    late: list[tuple[Spans, dict[str, Column]]] = field(default_factory=list)
    dead: list[DeadLetter] = field(default_factory=list)
    rekeyed: list[Copies] = field(default_factory=list)
    alerts: list[Mapping[str, Column]] = field(default_factory=list)
    records: int = 0
    # Rows to delete, as `encoding.encode_deletions` takes them.
    deleted: list[tuple[PlannedPipeline, dict[str, Column]]] = field(default_factory=list)


@dataclass(slots=True)
class Flow:
    """A batch on its way through the operators of one branch.

    Attributes:
        records: the fetched records.
        batch: the valid ones among them that the branch has not processed yet.
        log_end: the end of the partition when they were fetched.
        output: what the operators publish.
        aggregated: what the pipeline's windows have made of the batch, for the operators after them.
        rejections: the events that are invalid for the pipeline.
    """

    records: RecordColumns
    batch: StageBatch
    log_end: int
    output: StageOutput
    aggregated: Aggregated | None = None
    rejections: list[Rejection] = field(default_factory=list)

    @property
    def is_backlog(self) -> bool:
        """Whether the partition already has records after these."""
        return self.records.next_offset < self.log_end


class Operator(Protocol):
    """A step with a state, which checkpoints store under its name. It must be a function of the log up to an offset."""

    @property
    def name(self) -> str: ...

    @property
    def fingerprint(self) -> Fingerprint: ...

    def process(self, flow: Flow) -> None:
        """Process the next batch."""

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state, allocated from ``buffer``."""

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""


class Follower(Operator, Protocol):
    """An operator that reads the rows of a pipeline's windows."""

    def watches(self, key_ids: I64) -> Mask:
        """Return for the final rows of which keys it waits."""

    def start_after(self, windows_state: Arrays) -> bool:
        """Try to start without a state of its own, after the windows were restored; False if it needs all their rows.

        Raises:
            CheckpointError: it can neither start here nor catch up.
        """
