"""Process the records of one partition of a source topic: validate them, and pass them through the operators."""

import copy
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

import numpy as np

from fluvial.diagnostics.metrics import LEFT_OUT, MetricSpec
from fluvial.errors import CheckpointError
from fluvial.formats.columnar.records import EventColumns, RecordColumns, RowError, before_offset
from fluvial.plan.plans import TopicPlan
from fluvial.plan.steps import Step
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.branch import Branch, group_by_shared_work
from fluvial.stream_apps.checkpoints.keys import SHARES_BLOCKS
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, arrays_of, part_of
from fluvial.stream_apps.isolation.stopwatch import StepInterruptedError, Stopwatch
from fluvial.stream_apps.isolation.suspended import Pause, SuspendedOperator, can_pause
from fluvial.stream_apps.left_out import PAUSED, Components, repetition_name, select_left_out
from fluvial.stream_apps.operators.batch import EVENT, StageBatch, take_batch
from fluvial.stream_apps.operators.flush import Flush, FlushReason
from fluvial.stream_apps.operators.protocol import (
    Flow,
    Follower,
    Operator,
    OperatorContext,
    StageOutput,
    ignore_progress,
)
from fluvial.stream_apps.operators.registry import build_operator
from fluvial.stream_apps.placement import PLACEMENT, Partitioning, Placement, count_placement
from fluvial.stream_apps.rebuilds import StageRebuilds, operator_owners
from fluvial.stream_apps.shared_state import SHARES, SOURCE, SOURCE_HISTORY, has_equal_source, is_attached
from fluvial.stream_apps.spare_thread import has_spare_thread, run_jobs
from fluvial.stream_apps.usage import USAGE, PartitionUsage
from fluvial.stream_apps.validation import Rejection, validate_records
from fluvial.transport.dead_letters import DeadLetterLimit, dead_letters, name_pipelines
from fluvial.transport.deployment import APPLY_HINT, DeploymentRecord

if TYPE_CHECKING:
    from fluvial.stream_apps.pipelines.operators.lookup.enrichment import Lookups
    from fluvial.stream_apps.pipelines.repair.protocol import Repairs

__all__ = ["Branch", "EventDecoder", "PartitionStage"]

_Operator = TypeVar("_Operator", bound=Operator)
# Views can fail in both threads of a batch.
_REPLACING_BRANCHES = threading.Lock()


class EventDecoder(Protocol):
    """A decoder of a topic's events."""

    def decode(self, records: RecordColumns) -> EventColumns: ...


class PartitionStage:
    """The state of one partition of a source topic. Not thread-safe.

    Branches that were added later, or left out for a while, are behind the others. They get their records through
    `catch_up`, so that `process` can continue with the live ones meanwhile. For suspended branches, see `isolation`.
    """

    def __init__(
        self,
        plan: TopicPlan,
        partition: int,
        decoder: EventDecoder,
        *,
        limit: DeadLetterLimit,
        max_ahead_ms: int,
        generation: int = 0,
        upstream_partitions: int = 0,
        partitioning: Partitioning | None = None,
        rebuilds: StageRebuilds | None = None,
        lookups: "Lookups | None" = None,
        partitions: Mapping[str, int] | None = None,
        settings: WorkerSettings | None = None,
    ) -> None:
        self._partitions = partitions or {}
        self._settings = settings or WorkerSettings()
        self.plan = plan
        self.partition = partition
        self._decoder = decoder
        self._limit = limit
        self._lookups = lookups
        self.max_ahead_ms = max_ahead_ms
        self._generation = generation
        self.rebuilds = rebuilds or StageRebuilds(plan, partition, DeploymentRecord(generation))
        self._upstream_partitions = upstream_partitions
        self.dead_lettered = 0
        self.records = 0
        self.ticks = 0
        self.skipped = 0
        # Whether it has restored a state with the digest of an earlier release, which misses some edits.
        self.has_outdated_digests = False
        # How many offsets followed the last batch when it was fetched, and the timestamp of its last record.
        self.unread_offsets = 0
        self.newest_record_ms: int | None = None
        self._partitioning = partitioning
        self.placement = Placement()
        #: Whether `share_sources` is due even without a batch, as for a view that was suspended in the checkpoint.
        self.has_restored_copies = False
        self.report_progress: Callable[[], None] = ignore_progress
        #: With one, a view that fails or is interrupted is suspended, and the others go on.
        self.stopwatch: Stopwatch | None = None
        # The live offset, in case all branches are suspended.
        self._read_offset = 0
        self._validated_ahead: dict[int, tuple[RecordColumns, tuple[StageBatch, list[RowError]]]] = {}
        self._left_out: Components = {}
        self._left_out_declarations: dict[str, Any] = {}
        self.usage = PartitionUsage()
        self.branches = [self._new_branch(step) for step in plan.steps]
        #: The invalidations of the operators that have any, by the owner of their step.
        self.repairs: dict[str, Repairs] = {
            branch.step.owner: branch.head.repairs for branch in self.branches if branch.head.repairs is not None
        }

    def operators_of(self, kind: type[_Operator]) -> list[_Operator]:
        """Return the publishing operators of a class, for the background tasks that belong to it."""
        operators = [operator for branch in self._publishing_branches() for operator in branch.operators]
        return [operator for operator in operators if isinstance(operator, kind)]

    def live_branches(self) -> list[Branch]:
        """Return the branches that are not catching up."""
        live_offset = self.live_offset
        return [branch for branch in self._publishing_branches() if branch.next_offset == live_offset]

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
        """Like `next_offset`, without the suspended branches."""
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

    @property
    def newest_ms(self) -> int | None:
        """The event time (epoch ms) that the partition has reached; None before the first event or tick."""
        times = [branch.head.newest_ms for branch in self._publishing_branches()]
        return max((time for time in times if time is not None), default=None)

    def list_stopped_views(self) -> list[str]:
        """Return the views of its table that are paused or left out, and that `fluvial apply` has not removed."""
        removed = {name for name, rebuild in self.rebuilds.deployment.rebuilds.items() if rebuild.status == "removed"}
        left_out = {name for name, component in self._left_out.items() if SOURCE_HISTORY in component}
        paused = {branch.head.name for branch in self.branches if branch.pause}
        return sorted(paused | (left_out - removed))

    def branches_before(self, offset: int) -> list[Branch]:
        """Return the branches that need records before an offset."""
        return [branch for branch in self.branches if branch.next_offset < offset]

    def skip(self, lost: int, first: int) -> None:
        """Continue at offset ``first``, ``lost`` offsets after `next_offset`, as the user has decided."""
        self.skipped += lost
        resumed = self.resume([branch for branch in self.branches_before(first) if branch.is_suspended])
        for branch in self.branches_before(first):
            branch.head.skip(first - branch.next_offset)
            branch.skipped += first - branch.next_offset
            branch.next_offset = first
            branch.saved = None
        self.suspend(resumed)
        self._end_repetitions()

    def process(self, records: RecordColumns, log_end: int = 0) -> StageOutput:
        """Process the records from `live_offset` on. ``log_end`` is the end of the partition when they were fetched.

        Raises:
            DeadLetterLimitError: too many of them are bad.
            PipelineError: a function of a pipeline fails.
        """
        live_offset = self.live_offset
        early = self._validated_ahead.pop(records.next_offset, None)
        batch, errors = early[1] if early and early[0] is records else self.validate(records)
        errors = [error for error in errors if records.offset[error.row] >= live_offset]
        self._limit.note(records.topic, records.partition, len(records), np.array([e.row for e in errors], np.int64))
        self.records += int((records.offset >= live_offset).sum())
        self.ticks += int(((batch.kind != EVENT) & (batch.offset >= live_offset)).sum())
        if self._partitioning is not None:
            self.placement = count_placement(
                self.placement,
                _from_offset(batch, live_offset),
                self._partitioning,
                partition=self.partition,
                event_time=self.plan.event_time,
            )
        output = StageOutput(dead=dead_letters(records, errors), records=len(records))
        live = [branch for branch in self.branches if branch.next_offset == live_offset]
        self.share_sources()
        self._run(live, Flow(records, batch, log_end, output))
        self.share_sources()
        if self.stopwatch is not None or self._read_offset:
            self._read_offset = max(live_offset, records.next_offset)
        output.dead.sort(key=lambda letter: letter.fields["offset"])
        self.dead_lettered += len(output.dead)
        self.unread_offsets = max(log_end - records.next_offset, 0)
        if len(records):
            self.newest_record_ms = int(records.timestamp[-1])
        return output

    def catch_up(self, records: RecordColumns, log_end: int = 0) -> StageOutput:
        """Process the records from `catch_up_offset` on with the branches that are behind; see `process`.

        Raises:
            PipelineError: a function of a pipeline fails.
        """
        self.share_sources()
        output = self.advance(before_offset(records, self.live_offset), log_end)
        self.share_sources()
        self._end_repetitions()
        return output

    def advance(self, records: RecordColumns, log_end: int) -> StageOutput:
        """Pass records that the partition has counted already to the branches that lack them."""
        output = StageOutput(records=len(records))
        # Records that are invalid for all branches already have their dead letters.
        self._run(self.branches, Flow(records, self.validate(records)[0], log_end, output))
        return output

    def _end_repetitions(self) -> None:
        """Move the followers that have caught up to their heads."""
        for branch in self.branches:
            if branch.repeats is not None and branch.next_offset == branch.repeats.next_offset:
                branch.repeats.followers += branch.followers
                self.branches = [other for other in self.branches if other is not branch]

    def flush(self, request: Flush, kind: type[Step] | None = None) -> StageOutput:
        """Return the dirty rows that are due, of all steps or those of one class. They count as published from now on."""
        output = StageOutput()
        live_offset = self.live_offset
        for branch in self._publishing_branches():
            if kind is not None and not isinstance(branch.step, kind):
                continue
            # The next records would replace the early rows of a branch that is catching up.
            is_behind = branch.next_offset < live_offset and request.reason is not FlushReason.END_OF_RUN
            for operator in branch.operators:
                operator.flush(Flush(FlushReason.END_OF_REPAIR) if is_behind else request, output)
        return output

    def ledger(self) -> dict[str, dict[str, int]]:
        """Return the outcome of every record, by the owner of each step.

        records = ticks + aggregated + duplicates + late + dead-lettered + filtered (which is left out while it is 0).
        It counts everything before ``covered``, which is smaller while a new pipeline catches up. ``skipped`` are
        offsets that were deleted from the log before they were read; they are not among the records.
        """
        ledger = {}
        for branch in self._publishing_branches():
            if (outcomes := branch.head.ledger()) is not None:
                ledger[branch.step.owner] = {
                    "covered": branch.next_offset,
                    "records": branch.records,
                    **outcomes,
                    "dead_lettered": branch.dead_lettered,
                    "skipped": branch.skipped,
                    **({} if branch.head.repairs is None else branch.head.repairs.counts),
                }
        return ledger

    def gauges(self) -> list[tuple[MetricSpec, str, float]]:
        """Return the operators' metrics, each with the owner of its step and its value."""
        offsets = {component["owner"]: component["next_offset"] for component in self._left_out.values()}
        offsets |= {branch.step.owner: branch.next_offset for branch in self.branches if branch.pause}
        live_offset = self.live_offset
        lags = [(LEFT_OUT, owner, max(live_offset - offset, 0)) for owner, offset in offsets.items()]
        return lags + [
            (metric, branch.step.owner, value)
            for branch in self._publishing_branches()
            for metric, value in branch.head.gauges().items()
        ]

    def state_bytes(self) -> int:
        """Return the approximate size of a snapshot. Safe to call while records are processed."""
        return sum(branch.head.state_bytes() for branch in self._publishing_branches())

    def snapshot_buffer(self) -> SnapshotBuffer:
        """Return memory for a snapshot. Safe to call while records are processed."""
        state_bytes = self.state_bytes()
        reserve_bytes = min(state_bytes, 1 << 20)  # touching a megabyte takes longer than copying a small state
        return SnapshotBuffer(int(1.05 * state_bytes) + reserve_bytes)

    def state(self, buffer: SnapshotBuffer | None = None) -> dict[str, Any]:
        """Return a snapshot, allocated from ``buffer``: plain values, and arrays by operator under ``"components"``."""
        buffer = buffer or SnapshotBuffer(0)
        components = self._list_components(self.branches, buffer)
        if self.stopwatch is not None:
            self._keep_saved(self.branches, components)
        components |= {name: dict(component) for name, component in self._left_out.items()}
        return {
            "topic": self.plan.topic,
            "partition": self.partition,
            "generation": self._generation,
            "revision": self.rebuilds.deployment.revision,
            "declared": {
                **self._left_out_declarations,
                **{step.name: parts for step in self.plan.steps if (parts := step.describe())},
            },
            "records": self.records,
            "ticks": self.ticks,
            "dead_lettered": self.dead_lettered,
            "skipped": self.skipped,
            "ledger": self.ledger(),
            PLACEMENT: asdict(self.placement),
            "components": components,
            **({SHARES_BLOCKS: True} if len(self.plan.views) > 1 else {}),
            **({"read_offset": self._read_offset} if self.branches_before(self._read_offset) == self.branches else {}),
        }

    def _list_components(self, branches: Sequence[Branch], buffer: SnapshotBuffer) -> dict[str, dict[str, Any]]:
        return {
            operator.name: {
                "fingerprint": operator.fingerprint.digest,
                "generation": self.rebuilds.generation(operator.name),
                "next_offset": branch.next_offset,
                "records": branch.records,
                "dead_lettered": branch.dead_lettered,
                "skipped": branch.skipped,
                "owner": self.rebuilds.owner(operator.name),
                "head": branch.step.name,
                "arrays": operator.state(buffer),
                **operator.summarize(),
                **({SHARES: operator.shares} if operator.shares else {}),
                **({PAUSED: branch.pause.reason} if branch.pause else {}),
            }
            for branch in branches
            for operator in branch.operators
        }

    def restore(self, snapshot: Mapping[str, Any]) -> list[str]:
        """Restore a snapshot (with whole arrays); return the names of missing operators, which start at their first offset.

        Raises:
            CheckpointError: the snapshot is of another partition or generation, or a declaration has changed.
        """
        mine = (self.plan.topic, self.partition, self._generation)
        theirs = (snapshot["topic"], snapshot["partition"], snapshot["generation"])
        if mine != theirs:
            raise CheckpointError(
                f"the checkpoint is of {theirs}, not of {mine}", hint="use the worker's own checkpoints"
            )
        self.records, self.ticks, self.dead_lettered = (int(snapshot[f]) for f in ("records", "ticks", "dead_lettered"))
        self.skipped = int(snapshot.get("skipped", 0))
        self._read_offset = int(snapshot.get("read_offset", 0))
        self.placement = Placement.of_checkpoint(snapshot)
        if USAGE in snapshot:
            self.usage.restore(snapshot[USAGE])
        components = {
            name: {"skipped": self.skipped, **component}
            for name, component in self.rebuilds.current_components(snapshot).items()
        }
        self._refuse_moved_pipelines(components)
        self._left_out = select_left_out(components, operator_owners(self.plan))
        declarations = snapshot.get("declared", {})
        self._left_out_declarations = {name: declarations[name] for name in self._left_out if name in declarations}
        missing = [name for branch in list(self.branches) for name in self._restore_branch(branch, components)]
        self._end_repetitions()
        self.has_restored_copies = any(map(self._find_source, self.branches))
        return missing

    # --- suspended branches

    def save(self, branches: Sequence[Branch]) -> list[Branch]:
        """Return suspended copies of those among some branches that can be isolated."""
        views = [branch for branch in branches if branch.step.can_be_isolated]
        if running := [branch for branch in views if not branch.is_suspended]:
            source_names = {branch.head.shares for branch in running}
            sources = [branch for branch in self.branches if branch.head.name in source_names]
            self._keep_saved(running, self._list_components([*sources, *running], SnapshotBuffer(0)))
        return [branch.saved or branch for branch in views]

    def _keep_saved(self, branches: Sequence[Branch], components: Components) -> None:
        for branch in branches:
            if branch.step.can_be_isolated and not branch.is_suspended:
                if branch.pause is not None and branch.next_offset >= branch.pause.end_offset:
                    branch.pause = None
                branch.saved = replace(branch, head=SuspendedOperator(branch.head, components), saved=None)

    def suspend(self, branches: Sequence[Branch]) -> None:
        """Replace some branches by their snapshots."""
        self.replace_branches(branches, self.save(branches))
        for branch in branches:
            branch.head.detach()

    def resume(self, suspended: Sequence[Branch]) -> list[Branch]:
        """Undo `suspend`, and return the new branches."""
        branches = [self._resume_branch(branch, None) for branch in suspended]
        self.replace_branches(suspended, branches)
        return branches

    def resume_apart(self, suspended: Sequence[Branch], stopwatch: Stopwatch) -> "PartitionStage":
        """Return a stage that continues some suspended branches with one offset. Safe to call while records are processed."""
        stage = copy.copy(self)
        stage.stopwatch = stopwatch
        stage.report_progress = ignore_progress
        stage._read_offset = 0
        source = self._resume_source(suspended[0]) if len(suspended) > 1 else None
        stage.branches = [] if source is None else [source]
        for branch in suspended:
            shared = source.head if source is not None and self._has_same_input(branch, suspended[0]) else None
            stage.branches.append(self._resume_branch(branch, shared))
        return stage

    def _resume_source(self, reader: Branch) -> Branch | None:
        """Return a branch for a suspended one's copy of its source, so that the views of a lane go on sharing their work."""
        step = next((step for step in self.plan.steps if step.name == reader.step.source), None)
        if step is None:
            return None
        source = Branch(step, self._new_operator(step, None), next_offset=reader.next_offset)
        source.head.restore(part_of(SOURCE, _read_arrays(reader)))
        return source

    def _has_same_input(self, branch: Branch, first: Branch) -> bool:
        source = branch.step.source
        if source is None or source != first.step.source:
            return False
        has_same_events = self.rebuilds.skip_same_events(source, branch.head.name, branch.next_offset)
        return has_same_events and has_equal_source(_read_arrays(branch), _read_arrays(first))

    def _resume_branch(self, suspended: Branch, source: Operator | None) -> Branch:
        head = self._new_operator(suspended.step, None)
        if source is not None:
            head.share(source)
        head.restore(_read_arrays(suspended))
        head.erasures = suspended.head.erasures
        return replace(suspended, head=head, saved=suspended)

    def replace_branches(self, old: Sequence[Branch], new: Sequence[Branch]) -> None:
        """Put branches in the places of others."""
        replacements = dict(zip(old, new, strict=True))
        # A new list, because other threads may be reading this one.
        with _REPLACING_BRANCHES:
            self.branches = [replacements.get(branch, branch) for branch in self.branches]

    # --- creating and running branches

    def _publishing_branches(self) -> list[Branch]:
        return [branch for branch in self.branches if branch.repeats is None]

    def _new_branch(self, step: Step) -> Branch:
        head = self._new_operator(step, None)
        followers = [cast(Follower, self._new_operator(follower, head)) for follower in step.followers]
        return Branch(step, head, followers, self.rebuilds.first_offset(head.name))

    def _new_operator(self, step: Step, head: Operator | None) -> Operator:
        context = OperatorContext(
            plan=self.plan,
            partition=self.partition,
            generation=self.rebuilds.deployment.generation(step.owner),
            upstream_partitions=self._upstream_partitions,
            deployment=self.rebuilds.deployment,
            lookups=self._lookups,
            partitions=self._partitions,
            settings=self._settings,
            head=head,
            usage=self.usage,
        )
        return build_operator(step, context)

    def validate(self, records: RecordColumns) -> tuple[StageBatch, list[RowError]]:
        """Return the valid ticks and events, and an error for each other record. Safe to call while records are processed."""
        events = self._decoder.decode(records)
        return validate_records(
            records, events, self.plan, max_ahead_ms=self.max_ahead_ms, upstream_partitions=self._upstream_partitions
        )

    def validate_ahead(self, records: RecordColumns) -> None:
        """Do the first part of a later `process` of these records. Safe to call while records are processed."""
        validated = self.validate(records)
        live_offset = self.live_offset
        for offset in list(self._validated_ahead):
            if offset <= live_offset:  # a rebalance has dropped that batch
                self._validated_ahead.pop(offset, None)
        self._validated_ahead[records.next_offset] = (records, validated)

    def _run(self, branches: Sequence[Branch], whole: Flow) -> None:
        """Pass each branch that is not suspended the records that it has not processed yet."""
        records = whole.records
        branches = [one for one in branches if one.next_offset < records.next_offset and not one.is_suspended]
        if self.stopwatch is not None:
            self.save([branch for branch in branches if branch.step.can_be_isolated and branch.saved is None])
        views = [branch for branch in branches if branch.step.can_be_isolated] if has_spare_thread() else []
        rejections = self._run_in_order([branch for branch in branches if branch not in views], whole)
        groups = group_by_shared_work(views)
        flows = [replace(whole, output=StageOutput()) for _ in groups]
        jobs = [partial(self._run_in_order, group, flow) for group, flow in zip(groups, flows, strict=True)]
        for flow, own_rejections in zip(flows, run_jobs(jobs), strict=True):
            whole.output.extend(flow.output)
            rejections += own_rejections
        for branch in branches:
            branch.head.record_usage()
        if views and rejections:  # a dead letter must not depend on which view was slowest
            places = {branch.head.name: place for place, branch in enumerate(branches)}
            rejections.sort(key=lambda rejection: places.get(rejection.pipeline, 0))
        whole.output.dead.extend(dead_letters(records, list(self._errors_of(records, rejections))))

    def _run_in_order(self, branches: Sequence[Branch], whole: Flow) -> list[Rejection]:
        records = whole.records
        offsets = {branch.next_offset for branch in branches}
        batches = {offset: _from_offset(whole.batch, offset) for offset in offsets}
        unseen_counts = {offset: len(records) - int(records.offset.searchsorted(offset)) for offset in offsets}
        newest_ms = int(records.timestamp[-1]) if len(records) else None
        rejections = list[Rejection]()
        for branch in branches:
            batch = self.rebuilds.skip_old_events(branch.head.name, batches[branch.next_offset])
            flow = Flow(records, batch, whole.log_end, whole.output, report_progress=self._end_lap, shared=whole.shared)
            if self.stopwatch is None or not branch.step.can_be_isolated:
                branch.process(flow)
            elif not self._try_branch(branch, flow, self.stopwatch):
                continue
            unseen = unseen_counts[branch.next_offset]
            branch.records += unseen
            branch.dead_lettered += unseen - len(flow.batch) + sum(len(r.offsets) for r in flow.rejections)
            branch.next_offset = records.next_offset
            if newest_ms is not None:
                branch.newest_record_ms = newest_ms
            rejections += flow.rejections
        return rejections

    def _end_lap(self) -> None:
        if self.stopwatch is not None:
            self.stopwatch.end_lap()
        self.report_progress()

    def _try_branch(self, branch: Branch, flow: Flow, stopwatch: Stopwatch) -> bool:
        """Return whether a branch has processed a batch. Otherwise it is suspended at its last snapshot, as after a crash."""
        pause = branch.pause
        try:
            with stopwatch.measuring(branch.head.name):
                branch.process(flow)
            return True
        except StepInterruptedError as error:
            stopwatch.interrupted[branch.head.name] = error.view
        except Exception as error:
            if not can_pause(error):
                raise
            pause = Pause.after(error, flow.records.next_offset, pause)
        assert branch.saved is not None
        branch.head.detach()
        suspended = replace(branch.saved, pause=pause)
        if suspended.newest_record_ms is None and len(flow.records):  # or its lag would be unknown
            suspended.newest_record_ms = int(flow.records.timestamp[0])
        self.replace_branches([branch], [suspended])
        return False

    def share_sources(self) -> None:
        """Let branches that have reached their `Step.source` give up their copies of its state."""
        for branch in self.branches:
            if (source := self._find_source(branch)) is None:
                continue
            if branch.head.can_share(source):
                branch.head.share(source)
            self.report_progress()  # the comparison may have read all rows
        self.has_restored_copies = False

    def _find_source(self, reader: Branch) -> Operator | None:
        """Return the source that a branch does not share yet, if both get the same events from now on."""
        name = reader.step.source
        if name is None or reader.head.shares or reader.is_suspended:
            return None
        source = next((branch for branch in self.branches if branch.head.name == name), None)
        if source is None or source.next_offset != reader.next_offset:
            return None
        return source.head if self.rebuilds.skip_same_events(name, reader.head.name, reader.next_offset) else None

    def _errors_of(self, records: RecordColumns, rejections: Sequence[Rejection]) -> Iterator[RowError]:
        """Yield one error for each event that is invalid for some pipelines, ascending."""
        by_row: dict[int, list[Rejection]] = {}
        for rejection in rejections:
            for row in np.searchsorted(records.offset, rejection.offsets).tolist():
                by_row.setdefault(row, []).append(rejection)
        is_repartitioned = any(pipeline.is_repartitioned for pipeline in self.plan.pipelines)
        for row, reasons in sorted(by_row.items()):
            # An event that is only invalid for some of its readers must not be published again.
            stage = "validate" if len(reasons) == len(self.branches) and not is_repartitioned else "aggregate"
            message = name_pipelines(reasons[0].message, [reason.pipeline for reason in reasons])
            yield RowError(row, stage, reasons[0].error_type, message)

    def _restore_branch(self, branch: Branch, components: Mapping[str, Any]) -> list[str]:
        """Restore a branch; followers that lack earlier rows move to a new one. Return the names of missing operators."""
        head = components.get(branch.head.name)
        if head is None:
            return [branch.head.name]
        branch.next_offset = int(head["next_offset"])
        source = self._find_source(branch)
        if source is not None and source.name in components and is_attached(head, components[source.name]):
            branch.head.share(source)
        self._restore_operator(branch.head, head)
        # Older checkpoints have only the counts of the stage, which are the same except for a branch that was behind.
        branch.records = int(head.get("records", self.records))
        branch.dead_lettered = int(head.get("dead_lettered", self.dead_lettered))
        branch.skipped = int(head["skipped"])
        missing = []
        for follower in list(branch.followers):
            stored = components.get(follower.name)
            if stored is not None and int(stored["next_offset"]) == branch.next_offset:
                self._restore_operator(follower, stored)
            elif not follower.start_after(head["arrays"]) and branch.next_offset:
                branch.followers.remove(follower)
                repeating = branch.head.repeat(repetition_name(follower.name, branch.head.name))
                first_offset = self.rebuilds.first_offset(repeating.name)
                self.branches.append(Branch(branch.step, repeating, [follower], first_offset, repeats=branch))
                missing += [follower.name] if self._restore_branch(self.branches[-1], components) else []
        return missing

    def _restore_operator(self, operator: Operator, stored: Mapping[str, Any]) -> None:
        if not operator.fingerprint.matches(stored["fingerprint"]):
            operator.check_libraries(stored["fingerprint"])
            # Its rows would have other values, but the write timestamps of the existing ones.
            kind, _, name = operator.name.rpartition(":")
            what = {
                "alert": f"alert rule {name!r}",
                "rekey": f"what is copied to {name}",
                "table": f"table {name}",
            }.get(kind, name)
            raise CheckpointError(
                f"{what} has changed since the last checkpoint of {self.plan.topic}[{self.partition}]",
                hint=APPLY_HINT,
            )
        self.has_outdated_digests |= stored["fingerprint"] != operator.fingerprint.digest
        operator.restore(stored["arrays"])
        self.report_progress()

    def _refuse_moved_pipelines(self, components: Mapping[str, Any]) -> None:
        """Refuse a pipeline that has changed between reading this topic and reading copies: its rows have other offsets."""
        for step in self.plan.steps:
            if any(name in components for name in step.exclusive_names):
                raise CheckpointError(
                    f"{step.owner} has changed since the last checkpoint of {self.plan.topic}[{self.partition}]: it is "
                    f"{'no longer' if step.name == step.owner else 'now'} repartitioned, as `fluvial explain` shows",
                    hint=APPLY_HINT,
                )


def _read_arrays(suspended: Branch) -> dict[str, Any]:
    return arrays_of(suspended.head.state(SnapshotBuffer(0)))


def _from_offset(batch: StageBatch, offset: int) -> StageBatch:
    if not len(batch) or batch.offset[0] >= offset:
        return batch
    return take_batch(batch, np.arange(int(np.searchsorted(batch.offset, offset)), len(batch)))
