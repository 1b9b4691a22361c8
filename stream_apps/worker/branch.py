"""Defines `Branch`, the progress of one table or view in a partition, and `Graph`, the interface for work that branches share.

Each branch of a stage has its own offset, so one can fall behind without stopping the others. A `Flow` is one batch with the
output that it causes.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.worker.isolation.stopwatch import Stopwatch
from fluvial.stream_apps.worker.isolation.suspended import Pause, SuspendedOperator
from fluvial.stream_apps.worker.left_out import Components
from fluvial.stream_apps.worker.operators.batch import EVENT
from fluvial.stream_apps.worker.operators.protocol import Flow, Operator


@dataclass(slots=True, eq=False)
class Branch:
    """The position of a table or view in a partition, with the operator that executes it.

    Attributes:
        step: the plan of the table or view.
        next_offset: the offset after the processed records.
        records: the number of processed records.
        dead_lettered: how many of those records were invalid for this branch.
        newest_record_ms: Kafka's timestamp of the last processed record; None if there was none since the restore.
        skipped: how many offsets Kafka had deleted before the branch read them.
        saved: a suspended copy of the branch as of its last snapshot, to which it goes back if it fails.
        pause: the failure of the branch, until a retry has got past the failing records.
        moved: how many of its records are from the topics that it read before a resize.
    """

    step: Step
    operator: Operator
    next_offset: int = 0
    records: int = 0
    dead_lettered: int = 0
    newest_record_ms: int | None = None
    skipped: int = 0
    saved: "Branch | None" = None
    pause: Pause | None = None
    moved: int = 0

    @property
    def is_suspended(self) -> bool:
        """Whether it is only a snapshot, which a lane continues."""
        return type(self.operator) is SuspendedOperator

    def process(self, flow: Flow) -> None:
        """Pass a batch to the operator, and count its records."""
        self.operator.process(flow)
        records = flow.records
        unseen = len(records) - int(records.offset.searchsorted(self.next_offset))
        self.records += unseen
        self.dead_lettered += unseen - len(flow.batch) + sum(len(rejection.offsets) for rejection in flow.rejections)
        if flow.batch.unpacked is not None:  # their contents count instead of the packs
            self.records += sum(map(len, flow.slots)) - int((flow.batch.kind == EVENT).sum())
            self.dead_lettered += len(flow.batch.unpacked.list_errors(flow.slots))
        self.next_offset = records.next_offset
        if len(records):
            self.newest_record_ms = int(records.timestamp[-1])

    def save(self, components: Components) -> None:
        """Keep a suspended copy of the branch for `fall_back`. ``components`` has its present state, encoded and by name."""
        if self.step.can_be_isolated and not self.is_suspended:
            if self.pause is not None and self.next_offset >= self.pause.end_offset:
                self.pause = None
            self.saved = replace(self, operator=SuspendedOperator(self.operator, components), saved=None)

    def fall_back(self, pause: Pause | None, records: RecordColumns) -> "Branch":
        """Return the saved copy that replaces this branch after a failure on ``records``. It repeats work, as after a crash."""
        assert self.saved is not None
        suspended = replace(self.saved, pause=pause)
        if suspended.newest_record_ms is None and len(records):  # or its lag would be unknown
            suspended.newest_record_ms = int(records.timestamp[0])
        return suspended


class Graph(ABC):
    """Computes what several branches have in common, once. Its methods take running branches that are at the same offset."""

    @abstractmethod
    def join(self, branches: Sequence[Branch], report_progress: Callable[[], None]) -> None:
        """Let the branches give up their copies of what others compute too."""

    @abstractmethod
    def process(self, branches: Sequence[Branch], flows: Mapping[str, Flow], stopwatch: Stopwatch | None) -> None:
        """Compute a batch, and put each branch's result into `Flow.computed`. ``flows`` has the flow of each branch, by name."""
