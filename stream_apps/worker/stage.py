"""The stage, which processes one partition in a worker: it validates records, and passes them through its tables and views.

The "live" offset is where the worker's consumer continues. Views at the same offset "join", which means that the stage's graph
computes their common work once. The stage also keeps the ledger, and takes and restores the snapshots that become checkpoints.

A "slot" is the position of one of the records in a pack. A `Flow` is one batch on its way through one branch.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pkgutil import resolve_name
from typing import Any

import numpy as np

from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.diagnostics.metrics import LEFT_OUT, MetricSpec
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import I64, RecordColumns, RowError, before_offset
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.transport.dead_letter_limit import CheckedRecords, DeadLetterLimit
from fluvial.base.transport.dead_letters import dead_letters, name_readers, packed_dead_letters
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.errors import CheckpointError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.keys import DIVISION, SHARES_BLOCKS
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.worker.branch import Branch, Graph
from fluvial.stream_apps.worker.isolation.stopwatch import StatementInterruptedError, Stopwatch
from fluvial.stream_apps.worker.isolation.suspended import Pause, can_pause
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch, Unpacked, take_batch
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import (
    Flow,
    Operator,
    OperatorContext,
    StageOutput,
    ignore_progress,
)
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from fluvial.stream_apps.worker.stage_state import BranchCodec
from fluvial.stream_apps.worker.usage import USAGE
from fluvial.stream_apps.worker.validation import Rejection, decode_and_validate

# Like the classes of operators, it is named as text, because the code of views imports the worker.
_GRAPH = "fluvial.stream_apps.views.runtime.graph:ViewGraph"


class PartitionStage:
    """Runs the tables and views of one partition of a source topic, each as a `Branch`. Not thread-safe.

    Branches that were added later, or left out for a while, are behind the others. They get their records through
    `catch_up`, so that `process` can continue with the live ones meanwhile. Suspended branches get no records here.
    """

    def __init__(
        self,
        plan: TopicPlan,
        partition: int,
        decoder: Decoder,
        *,
        limit: DeadLetterLimit,
        max_ahead_ms: int,
        generation: int = 0,
        rebuilds: StageRebuilds | None = None,
        partitions: Mapping[str, int] | None = None,
        settings: WorkerSettings | None = None,
        branches: Sequence[Branch] | None = None,
        previous: "PartitionStage | None" = None,
    ) -> None:
        """Create a stage with an empty state, unless it gets ``branches``.

        ``limit`` refuses batches with too many invalid records. An event whose time is more than ``max_ahead_ms`` after its
        broker timestamp is invalid. In a reload, the new operators may take over parts of the ``previous`` stage. The caller must
        then `restore` the present state of that stage, which must not run again.
        """
        self.plan = plan
        self.partition = partition
        self._decoder = decoder
        self.limit = limit
        self.max_ahead_ms = max_ahead_ms
        self._generation = generation
        self.rebuilds = rebuilds or StageRebuilds(plan, partition, DeploymentRecord(generation))
        self._context = OperatorContext(
            plan=plan,
            partition=partition,
            generation=generation,
            deployment=self.rebuilds.deployment,
            partitions=partitions or {},
            settings=settings or WorkerSettings(),
        )
        self.usage = self._context.usage
        self.codec = BranchCodec(plan, partition, self.rebuilds)
        self._graph: Graph = resolve_name(_GRAPH)(plan, self.rebuilds)
        self.dead_lettered = 0
        self.records = 0
        self.ticks = 0
        self.skipped = 0
        # How many offsets followed the last batch when it was fetched.
        self.unread_offsets = 0
        #: Whether `join_views` is due even without a batch, as for a view that was suspended in the checkpoint.
        self.has_restored_copies = False
        self.report_progress: Callable[[], None] = ignore_progress
        #: If there is a stopwatch, a view that fails or is interrupted is suspended, and the others go on.
        self.stopwatch: Stopwatch | None = None
        # The live offset, in case all branches are suspended.
        self._read_offset = 0
        self._validated_ahead: dict[int, tuple[RecordColumns, tuple[StageBatch, list[RowError]]]] = {}
        predecessors = {branch.step.name: branch.operator for branch in previous.branches} if previous else {}
        if branches is None:
            branches = [self.new_branch(step, predecessors.get(step.name)) for step in plan.steps]
        self.branches: list[Branch] = list(branches)

    def operators_of[OperatorT: Operator](self, kind: type[OperatorT]) -> list[OperatorT]:
        """Return the operators of a class, for the background tasks that belong to it."""
        return [branch.operator for branch in self.branches if isinstance(branch.operator, kind)]

    def new_branch(self, step: Step, predecessor: Operator | None = None) -> Branch:
        """Return a branch with an empty state. In a reload, ``predecessor`` is the operator whose state it is about to get."""
        context = replace(self._context, generation=self.rebuilds.generation(step.name), predecessor=predecessor)
        operator: Operator = resolve_name(step.choose_operator())(step, context)
        return Branch(step, operator, self.rebuilds.first_offset(step.name))

    def with_branches(self, branches: Sequence[Branch]) -> "PartitionStage":
        """Return a stage of the same partition in which a lane can `advance` other branches."""
        return PartitionStage(
            self.plan,
            self.partition,
            self._decoder,
            limit=self.limit,
            max_ahead_ms=self.max_ahead_ms,
            rebuilds=self.rebuilds,
            branches=branches,
        )

    def replace_branches(self, old: Sequence[Branch], new: Sequence[Branch]) -> None:
        """Put branches in the places of others."""
        replacements = dict(zip(old, new, strict=True))
        # A new list, because other threads may be reading this one.
        self.branches = [replacements.get(branch, branch) for branch in self.branches]

    def live_branches(self) -> list[Branch]:
        """Return the branches that are not catching up."""
        live_offset = self.live_offset
        return [branch for branch in self.branches if branch.next_offset == live_offset]

    # --- offsets

    @property
    def next_offset(self) -> int:
        """The offset before which all branches have processed everything."""
        return min(branch.next_offset for branch in self.branches)

    @property
    def live_offset(self) -> int:
        """The offset at which the branches that are not behind continue."""
        return max(self._read_offset, *(branch.next_offset for branch in self.branches))

    @property
    def catch_up_offset(self) -> int:
        """The offset before which all branches that are not suspended have processed everything."""
        return min(
            (branch.next_offset for branch in self.branches if not branch.is_suspended), default=self.live_offset
        )

    @property
    def is_backlog(self) -> bool:
        """Whether the partition had further records when the last batch was fetched."""
        return self.unread_offsets > 0

    @property
    def is_catching_up(self) -> bool:
        """Whether a branch needs `catch_up`."""
        return self.catch_up_offset < self.live_offset

    def branches_before(self, offset: int) -> list[Branch]:
        """Return the branches that need records before an offset."""
        return [branch for branch in self.branches if branch.next_offset < offset]

    def skip(self, lost: int, first: int) -> None:
        """Continue at offset ``first``, ``lost`` offsets after `next_offset`, as the user has decided."""
        self.skipped += lost
        for branch in self.branches_before(first):
            branch.operator.skip(first - branch.next_offset)
            branch.skipped += first - branch.next_offset
            branch.next_offset = first
            branch.saved = None

    # --- batches

    def validate(self, records: RecordColumns) -> tuple[StageBatch, list[RowError]]:
        """Return the valid marks and events, and an error for each other record. Safe to call while records are processed."""
        return decode_and_validate(records, self._decoder, self.plan, max_ahead_ms=self.max_ahead_ms)

    def validate_ahead(self, records: RecordColumns) -> None:
        """Decode and validate records for a later `process`. Safe to call while records are processed."""
        validated = self.validate(records)
        live_offset = self.live_offset
        for offset in list(self._validated_ahead):
            if offset <= live_offset:  # a rebalance has dropped that batch
                self._validated_ahead.pop(offset, None)
        self._validated_ahead[records.next_offset] = (records, validated)

    def process(self, records: RecordColumns, log_end: int = 0) -> StageOutput:
        """Process the records from `live_offset` on. ``log_end`` is the end of the partition when they were fetched.

        Raises:
            BadRangeError, SuspectBatchError: the `limit` refuses them. The state has not changed then.
        """
        live_offset = self.live_offset
        early = self._validated_ahead.pop(records.next_offset, None)
        batch, errors = early[1] if early and early[0] is records else self.validate(records)
        errors = [error for error in errors if records.offset[error.row] >= live_offset]
        self._count_records(records, errors, batch.unpacked)
        if batch.unpacked is not None and (unrouted := batch.unpacked.packed.unrouted):
            # The backlog is before the router.
            log_end = max(log_end, records.next_offset) + unrouted
        self.ticks += int(((batch.kind != EVENT) & (batch.offset >= live_offset)).sum())
        output = StageOutput(
            dead=dead_letters(records, errors),
            records=len(batch.unpacked.packed.records if batch.unpacked else records),
        )
        slots = self._run(self.live_branches(), Flow(records, batch, log_end, output))
        if batch.unpacked is not None:
            output.dead.extend(packed_dead_letters(batch.unpacked.packed, batch.unpacked.list_errors(slots)))
        if self.stopwatch is not None or self._read_offset:
            self._read_offset = max(live_offset, records.next_offset)
        output.dead.sort(key=lambda letter: letter.fields["offset"])
        self.dead_lettered += len(output.dead)
        self.unread_offsets = max(log_end - records.next_offset, 0)
        return output

    def _count_records(self, records: RecordColumns, errors: list[RowError], unpacked: Unpacked | None) -> None:
        """Count a live batch, also for the limit of dead letters. The contents of packs count in their place."""
        self.limit.note(self._select_counted(records, errors, unpacked))
        live_offset = self.live_offset
        new_count = int((records.offset >= live_offset).sum())
        if unpacked is not None:
            new_count += sum(
                len(pack.entries) - 1 for offset, pack in unpacked.packed.packs.items() if offset >= live_offset
            )
        self.records += new_count

    def check(self, records: RecordColumns) -> CheckedRecords:
        """Return what the limit of dead letters would count of a later batch. It changes nothing."""
        batch, errors = self.validate(records)
        return self._select_counted(records, errors, batch.unpacked)

    def _select_counted(
        self, records: RecordColumns, errors: list[RowError], unpacked: Unpacked | None
    ) -> CheckedRecords:
        if unpacked is None:
            return CheckedRecords(records, errors)
        packed = unpacked.packed
        first_row = packed.records.offset.searchsorted(self.live_offset << SLOT_BITS)
        return CheckedRecords(packed.records, [error for error in unpacked.errors if error.row >= first_row], packed)

    def catch_up(self, records: RecordColumns, log_end: int = 0) -> StageOutput:
        """Process the records from `catch_up_offset` on with the branches that are behind, up to the live offset."""
        return self.advance(before_offset(records, self.live_offset), log_end)

    def advance(self, records: RecordColumns, log_end: int) -> StageOutput:
        """Pass records that the partition has counted already to the branches that lack them."""
        output = StageOutput(records=len(records))
        # Records that are invalid for all branches already have their dead letters.
        self._run(self.branches, Flow(records, self.validate(records)[0], log_end, output))
        return output

    def _run(self, branches: Sequence[Branch], whole: Flow) -> list[I64]:
        """Pass each running branch the records that it has not processed yet. Return the slots that the tables have taken."""
        records = whole.records
        branches = [one for one in branches if one.next_offset < records.next_offset and not one.is_suspended]
        self.join_views()
        if self.stopwatch is not None:
            self.save([branch for branch in branches if branch.step.can_be_isolated and branch.saved is None])
        flows = {}
        for offset, group in _group_by_offset(branches).items():
            unseen = _from_offset(whole.batch, offset)
            for name in (branch.step.name for branch in group):
                batch = self.rebuilds.skip_erased(name, unseen)
                flows[name] = Flow(records, batch, whole.log_end, whole.output, report_progress=self._end_lap)
            self._graph.process(group, flows, self.stopwatch)
        rejections = [one for branch in branches for one in self._run_branch(branch, flows[branch.step.name])]
        if whole.batch.unpacked is None:
            whole.output.dead.extend(dead_letters(records, list(self._errors_of(records, rejections))))
        elif rejections:
            packed = whole.batch.unpacked.packed
            whole.output.dead.extend(packed_dead_letters(packed, list(self._errors_of(packed.records, rejections))))
        self.join_views()
        return [slots for flow in flows.values() for slots in flow.slots]

    def _run_branch(self, branch: Branch, flow: Flow) -> list[Rejection]:
        """Run a branch, and return the events that it rejects. With a stopwatch, a failing or interrupted view is suspended."""
        try:
            branch.process(flow)
            return flow.rejections
        except Exception as error:
            if self.stopwatch is None or not branch.step.can_be_isolated:
                raise
            if isinstance(error, StatementInterruptedError):
                self.stopwatch.interrupted[branch.step.name] = error.view
                pause = branch.pause
            elif can_pause(error):
                pause = Pause.after(error, flow.records.next_offset, branch.pause)
            else:
                raise
        flow.computed = None  # it may be the error, whose traceback refers to the flow
        self.replace_branches([branch], [branch.fall_back(pause, flow.records)])
        return []

    def _end_lap(self) -> None:
        if self.stopwatch is not None:
            self.stopwatch.end_lap()
        self.report_progress()

    def _errors_of(self, records: RecordColumns, rejections: Sequence[Rejection]) -> Iterator[RowError]:
        """Yield one error for each event that is invalid for some branches, ascending."""
        by_row: dict[int, list[Rejection]] = {}
        for rejection in rejections:
            for row in np.searchsorted(records.offset, rejection.offsets).tolist():
                by_row.setdefault(row, []).append(rejection)
        for row, reasons in sorted(by_row.items()):
            # An event that is only invalid for some of its readers must not be published again.
            stage = "validate" if len(reasons) == len(self.branches) else "aggregate"
            message = name_readers(reasons[0].message, [reason.reader for reason in reasons])
            yield RowError(row, stage, reasons[0].error_type, message)

    def join_views(self) -> None:
        """Let the views that have reached others share their work."""
        for group in _group_by_offset(self.branches).values():
            self._graph.join(group, self.report_progress)
        self.has_restored_copies = False

    def flush(self, request: Flush) -> StageOutput:
        """Return the marks that are due."""
        output = StageOutput()
        # The next records would replace the rows of a view that is catching up.
        for branch in self.branches if request.reason is FlushReason.END_OF_RUN else self.live_branches():
            with isolated(branch.step.name):
                branch.operator.flush(request, output)
        return output

    # --- reports and checkpoints

    def ledger(self) -> dict[str, dict[str, int]]:
        """Return the outcome of every record, by view.

        records = ticks + aggregated + duplicates + dead-lettered + filtered, where ticks are the marks and other
        records without a value.
        It counts everything before ``covered``, which is smaller while a new view catches up. ``skipped`` are
        offsets that were deleted from the log before they were read; they are not among the records.
        """
        ledger = {}
        for branch in self.branches:
            if (outcomes := branch.operator.ledger()) is not None:
                ledger[branch.step.name] = {
                    "covered": branch.next_offset,
                    "records": branch.records,
                    **outcomes,
                    "dead_lettered": branch.dead_lettered,
                    "skipped": branch.skipped,
                    **({"moved": branch.moved} if branch.moved else {}),
                }
        return ledger

    def gauges(self) -> list[tuple[MetricSpec, str, float]]:
        """Return the operators' metrics, each with the name of its step and its value."""
        offsets = {component["owner"]: component["next_offset"] for component in self.codec.left_out.values()}
        offsets |= {branch.step.name: branch.next_offset for branch in self.branches if branch.pause}
        live_offset = self.live_offset
        lags = [(LEFT_OUT, owner, max(live_offset - offset, 0)) for owner, offset in offsets.items()]
        return lags + [
            (metric, branch.step.name, value)
            for branch in self.branches
            for metric, value in branch.operator.gauges().items()
        ]

    def state_bytes(self) -> int:
        """Return the approximate size of a snapshot. Safe to call while records are processed."""
        return sum(branch.operator.state_bytes() for branch in self.branches)

    def state(self) -> dict[str, Any]:
        """Return a snapshot: plain values, and arrays by operator under ``"components"``."""
        components = self.codec.encode(self.branches)
        if self.stopwatch is not None:
            for branch in self.branches:
                branch.save(components)
        components |= {name: dict(component) for name, component in self.codec.left_out.items()}
        return {
            "topic": self.plan.topic,
            "partition": self.partition,
            "generation": self._generation,
            "revision": self.rebuilds.deployment.revision,
            "declared": {
                **self.codec.declarations,
                **{step.name: step.describe() for step in self.plan.steps},
            },
            "records": self.records,
            "ticks": self.ticks,
            "dead_lettered": self.dead_lettered,
            "skipped": self.skipped,
            "ledger": self.ledger(),
            "components": components,
            **({DIVISION: number} if (number := self.rebuilds.deployment.division.number) else {}),
            **({SHARES_BLOCKS: True} if len(self.plan.views) > 1 else {}),
            **({"read_offset": self._read_offset} if self.branches_before(self._read_offset) == self.branches else {}),
        }

    def save(self, branches: Sequence[Branch]) -> list[Branch]:
        """Return suspended copies of some branches that can be isolated."""
        if running := [branch for branch in branches if not branch.is_suspended]:
            source_names = {branch.operator.shares for branch in running}
            sources = [branch for branch in self.branches if branch.step.name in source_names]
            components = self.codec.encode([*sources, *running])
            for branch in running:
                branch.save(components)
        return [branch.saved or branch for branch in branches]

    def restore(self, snapshot: Mapping[str, Any]) -> list[str]:
        """Restore a snapshot (with whole arrays); return the names of missing operators, which start at their first offset.

        Raises:
            CheckpointError: the snapshot is of another partition or generation, or a declaration has changed.
        """
        mine = (self.plan.topic, self.partition, self._generation)
        theirs = (snapshot["topic"], snapshot["partition"], snapshot["generation"])
        if mine != theirs:
            raise CheckpointError(
                f"the checkpoint is of {theirs}, not of {mine}",
                hint="check worker.group and worker.generation, and run `fluvial plan`",
            )
        self.records, self.ticks, self.dead_lettered = (int(snapshot[f]) for f in ("records", "ticks", "dead_lettered"))
        self.skipped = int(snapshot.get("skipped", 0))
        self._read_offset = int(snapshot.get("read_offset", 0))
        if USAGE in snapshot:
            self.usage.restore(snapshot[USAGE])
        missing = self.codec.restore(self.branches, snapshot, self.report_progress)
        self.has_restored_copies = any(branch.step.source and not branch.operator.shares for branch in self.branches)
        if not self.has_restored_copies:  # comparing copies reads files, which a rebalance must not wait for
            self.join_views()
        return missing


def _group_by_offset(branches: Iterable[Branch]) -> dict[int, list[Branch]]:
    """Return the branches that are not suspended, grouped by their next offset."""
    groups = defaultdict[int, list[Branch]](list)
    for branch in branches:
        if not branch.is_suspended:
            groups[branch.next_offset].append(branch)
    return groups


def _from_offset(batch: StageBatch, offset: int) -> StageBatch:
    if not len(batch) or batch.offset[0] >= offset:
        return batch
    return take_batch(batch, np.arange(int(np.searchsorted(batch.offset, offset)), len(batch)))
