"""Process the records of one partition of a source topic: validate them, and pass them through the operators."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol, TypeVar

import numpy as np

from fluvial.columnar.records import I64, EventColumns, RecordColumns, RowError, before_offset
from fluvial.engine.layout import EVENT, FOREVER, NO_TIME
from fluvial.engine.snapshots import SnapshotBuffer
from fluvial.engine.windows import Aggregation, StageBatch
from fluvial.errors import CheckpointError
from fluvial.plan.descriptions import describe_pipeline
from fluvial.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.plan.plans import TopicPlan
from fluvial.stream_apps.operators.alerts.operator import AlertOperator
from fluvial.stream_apps.operators.copy.repartition import EventRepartition, RowRepartition
from fluvial.stream_apps.operators.join.inputs import JoinInput
from fluvial.stream_apps.operators.join.operator import JoinOperator
from fluvial.stream_apps.operators.join.pending import JoinRepairs
from fluvial.stream_apps.operators.lookup.enrichment import NO_LOOKUPS, Lookups
from fluvial.stream_apps.operators.lookup.table import LookupTable
from fluvial.stream_apps.operators.protocol import Flow, Follower, Operator, StageOutput
from fluvial.stream_apps.operators.windows.operator import RepeatingWindowOperator, WindowOperator
from fluvial.stream_apps.operators.windows.repair.state import WindowRepairs
from fluvial.stream_apps.operators.windows.silent_keys import closing_ticks, is_closed_by_ticks, overtaken_ticks
from fluvial.stream_apps.placement import PLACEMENT, Partitioning, Placement, count_placement
from fluvial.stream_apps.rebuilds import StageRebuilds, reader_of
from fluvial.stream_apps.repair.ranges import ENDLESS
from fluvial.stream_apps.validation import Rejection, take_batch, validate_records
from fluvial.transport.dead_letters import DeadLetterLimit, dead_letters, name_pipelines
from fluvial.transport.deployment import APPLY_HINT, DeploymentRecord
from fluvial.transport.publisher import ProducerRecord

_Windows = TypeVar("_Windows", bound=WindowOperator)
_Repartition = TypeVar("_Repartition", EventRepartition, RowRepartition)


class EventDecoder(Protocol):
    """A decoder of a topic's events."""

    def decode(self, records: RecordColumns) -> EventColumns: ...


@dataclass(slots=True, eq=False)
class Branch:
    """Operators that have processed the same records. Branches are independent of each other.

    Attributes:
        head: reads the records.
        followers: read the rows of the head.
        next_offset: the offset after the processed records.
        records: how many these were.
        dead_lettered: how many of them were invalid for the head.
        repeats: the branch whose rows the head computes again, until its followers have caught up and move there.
    """

    head: Operator
    followers: list[Follower] = field(default_factory=list)
    next_offset: int = 0
    records: int = 0
    dead_lettered: int = 0
    repeats: "Branch | None" = None

    @property
    def operators(self) -> list[Operator]:
        """All operators, in the order in which they process a batch."""
        return [self.head, *self.followers]


class PartitionStage:
    """The state of one partition of a source topic. Not thread-safe.

    Branches that were added later are behind the others. They get their records through `catch_up`, so that `process` can
    continue with the live ones meanwhile.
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
        lookups: Lookups = NO_LOOKUPS,
    ) -> None:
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
        # How many offsets followed the last batch when it was fetched, and the timestamp of its last record.
        self.unread_offsets = 0
        self._newest_record_ms: int | None = None
        # By pipeline, the time of each key at the last call of `overtaken_ticks`.
        self._key_times: dict[str, I64] = {}
        self._partitioning = partitioning
        self.placement = Placement()
        self.branches = [
            self._new_branch(self._new_repartition(EventRepartition, rekey, plan.event_time), [])
            for rekey in plan.rekeys
            if rekey.join is None
        ]
        for rekey in plan.joined_by:
            generation = self.rebuilds.deployment.generation(reader_of(rekey))
            side = JoinInput(rekey, plan.topic, partition=partition, generation=generation)
            self.branches.append(self._new_branch(side, []))
        # By pipeline name.
        self.aggregations: dict[str, Aggregation] = {}
        self._window_repairs: dict[str, WindowRepairs] = {}
        for pipeline in plan.pipelines:
            windows = self._new_windows(WindowOperator, pipeline)
            self.aggregations[pipeline.name] = windows.aggregation
            if windows.repairs is not None:
                self._window_repairs[pipeline.name] = windows.repairs
            followers: list[Follower] = [
                self._new_repartition(RowRepartition, rekey, "window_start")
                for rekey in plan.forwards.get(pipeline.name, ())
            ]
            followers += [
                AlertOperator(rule, windows.aggregation, upstream_partitions)
                for rule in plan.alerts.get(pipeline.name, ())
            ]
            self.branches.append(self._new_branch(windows, followers))
        self.repairs: dict[str, WindowRepairs | JoinRepairs] = dict(self._window_repairs)
        self.join = None if plan.join is None else self._add_join(plan.join)

    @property
    def next_offset(self) -> int:
        """The offset before which all branches have processed everything."""
        return min(branch.next_offset for branch in self.branches)

    @property
    def live_offset(self) -> int:
        """The offset at which the branches that are not behind continue."""
        return max(branch.next_offset for branch in self.branches)

    @property
    def is_backlog(self) -> bool:
        """Whether the partition had further records when the last batch was fetched."""
        return self.unread_offsets > 0

    @property
    def is_catching_up(self) -> bool:
        """Whether a branch is behind the others."""
        return self.next_offset < self.live_offset

    @property
    def required_offset(self) -> int | None:
        """The least offset that must still be in the log; None if no branch has processed any record."""
        return min((branch.next_offset for branch in self.branches if branch.next_offset), default=None)

    @property
    def newest_ms(self) -> int | None:
        """The event time (epoch ms) that the partition has reached; None before the first event or tick."""
        times = [aggregation.windows.partition_time for aggregation in self.aggregations.values()]
        times += [self.join.time] if self.join and self.join.time > -ENDLESS else []
        return max((time for time in times if time > NO_TIME), default=None)

    def skip(self, lost: int, first: int) -> None:
        """Continue at offset ``first``, ``lost`` offsets after the required one, as an operator has decided."""
        self.skipped += lost
        for branch in self.branches:
            branch.next_offset = max(branch.next_offset, first)

    def process(self, records: RecordColumns, log_end: int = 0) -> StageOutput:
        """Process the records from `live_offset` on. ``log_end`` is the end of the partition when they were fetched.

        Raises:
            DeadLetterLimitError: too many of them are bad.
            PipelineError: a function of a pipeline fails.
        """
        live_offset = self.live_offset
        batch, errors = self.validate(records)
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
        self._run(live, Flow(records, batch, log_end, output))
        output.dead.sort(key=lambda letter: letter.fields["offset"])
        self.dead_lettered += len(output.dead)
        self.unread_offsets = max(log_end - records.next_offset, 0)
        if len(records):
            self._newest_record_ms = int(records.timestamp[-1])
        return output

    def catch_up(self, records: RecordColumns, log_end: int = 0) -> StageOutput:
        """Process the records from `next_offset` on with the branches that are behind; see `process`.

        Raises:
            PipelineError: a function of a pipeline fails.
        """
        live_offset = self.live_offset
        records = before_offset(records, live_offset)
        output = StageOutput(records=len(records))
        behind = [branch for branch in self.branches if branch.next_offset < live_offset]
        # Records that are invalid for all branches already have their dead letters.
        self._run(behind, Flow(records, self.validate(records)[0], log_end, output))
        for branch in behind:
            if branch.repeats is not None and branch.next_offset == branch.repeats.next_offset:
                branch.repeats.followers += branch.followers
                self.branches = [other for other in self.branches if other is not branch]
        return output

    def open_rows(self) -> StageOutput:
        """Return early rows of all open windows, for the end of a bounded run."""
        output = StageOutput()
        for branch in self.branches:
            if isinstance(branch.head, WindowOperator) and branch.repeats is None:
                branch.head.add_open_rows(output)
        output.rows.extend(self.unreplaced_rows().rows)
        return output

    def unreplaced_rows(self) -> StageOutput:
        """Return the final rows that have waited for a repair in vain (R94). They count as published from now on."""
        taken = (
            (self.aggregations[name].pipeline, r.take_unreplaced_rows()) for name, r in self._window_repairs.items()
        )
        return StageOutput(rows=[(pipeline, rows) for pipeline, rows in taken if rows is not None])

    def overdue_rows(self, now: float) -> StageOutput:
        """Return early rows with the events that have waited too long for one (R37), and previews for rollups (R49).

        ``now`` is a monotonic time in seconds.
        """
        output = self.unreplaced_rows()
        for branch, windows in self._live_windows():
            windows.add_overdue_rows(now, output)
            for follower in branch.followers:
                if isinstance(follower, RowRepartition):
                    follower.add_previews(windows, now, output)
        return output

    def closing_ticks(self, silence_ms: int) -> list[ProducerRecord]:
        """Return ticks for this partition that close the windows of silent keys, if alerts or rollups wait for them (R38)."""
        if self.is_backlog or self._newest_record_ms is None:
            return []
        return [
            tick
            for branch, windows in self._live_windows()
            if is_closed_by_ticks(self.plan, windows.aggregation.pipeline)
            for tick in closing_ticks(
                windows.aggregation, branch.followers, newest_record_ms=self._newest_record_ms, silence_ms=silence_ms
            )
        ]

    def overtaken_ticks(self) -> list[ProducerRecord]:
        """Return ticks for the windows that rollups have not waited for, if their keys have paused since the last call (R50)."""
        ticks: list[ProducerRecord] = []
        for name, aggregation in self._rolled_up_by_key_time():
            if name in self._key_times:
                ticks += overtaken_ticks(aggregation, self._key_times[name])
            self._key_times[name] = aggregation.windows.keys["time"].copy()
        return ticks

    def last_ticks(self) -> list[ProducerRecord]:
        """Return `overtaken_ticks` for the end of a bounded run, when all keys have paused."""
        return [
            tick
            for _, aggregation in self._rolled_up_by_key_time()
            for tick in overtaken_ticks(aggregation, aggregation.windows.keys["time"])
        ]

    def _rolled_up_by_key_time(self) -> Iterator[tuple[str, Aggregation]]:
        for _, windows in self._live_windows():
            if windows.name in self.plan.forwards and is_closed_by_ticks(self.plan, windows.aggregation.pipeline):
                yield windows.name, windows.aggregation

    @property
    def awaits_identity(self) -> bool:
        """Whether a pipeline has got an identity since its checkpoint, and needs `identify_from`."""
        return any(aggregation.identified_from == FOREVER for aggregation in self.aggregations.values())

    def identify_from(self, offset: int) -> None:
        """Let these pipelines recognise duplicates from an offset on that no worker has processed yet (R36)."""
        for aggregation in self.aggregations.values():
            if aggregation.identified_from == FOREVER:
                aggregation.identified_from = offset

    def lacks_versions(self, table: LookupTable, position: int) -> bool:
        """Return whether a pipeline joins a lookup, and has not reached a mark of this position."""
        joins = [b.head.join.current for b in self.branches if isinstance(b.head, WindowOperator) and b.head.join]
        return any(t is table and at < position for j in joins for t, at in zip(j.tables, j.positions, strict=True))

    def held_rows(self) -> StageOutput:
        """Return the rows that the backlog has held back so far. They count as published from now on."""
        output = StageOutput()
        for _, windows in self._live_windows():
            windows.release_rows(output)
        return output

    def ledger(self) -> dict[str, dict[str, int]]:
        """Return the outcome of every record, per pipeline.

        records = ticks + aggregated + duplicates + late + dead-lettered + filtered (which is left out while it is 0).
        It counts everything before ``covered``, which is smaller while a new pipeline catches up. ``skipped`` are
        offsets that were deleted from the log before they were read; they are not among the records. For the counts of
        repairs, see `WindowRepairs.counts`. ``holds_rows`` is 1 while a backlog holds early rows back. A join counts the events
        that are in time as aggregated. ``unmatched`` are the filtered events that a lookup has left without a key.
        """
        ledger = {}
        for branch in self.branches:
            if (outcomes := self._outcomes(branch.head)) is not None:
                name, counts = outcomes
                ledger[name] = {
                    "covered": branch.next_offset,
                    "records": branch.records,
                    **counts,
                    **_unmatched(branch.head),
                    "dead_lettered": branch.dead_lettered,
                    "skipped": self.skipped,
                    **(self.repairs[name].counts if name in self.repairs else {}),
                }
        return ledger

    def state_bytes(self) -> int:
        """Return the approximate size of a snapshot. Safe to call while records are processed."""
        return sum(part.state_bytes() for part in (*self.aggregations.values(), self.join) if part is not None)

    def snapshot_buffer(self) -> SnapshotBuffer:
        """Return memory for a snapshot. Safe to call while records are processed."""
        return SnapshotBuffer(int(1.05 * self.state_bytes()) + (1 << 20))

    def state(self, buffer: SnapshotBuffer | None = None) -> dict[str, Any]:
        """Return a snapshot, allocated from ``buffer``: plain values, and arrays by operator under ``"components"``."""
        buffer = buffer or SnapshotBuffer(0)
        components = {
            operator.name: {
                "fingerprint": operator.fingerprint.digest,
                "generation": self.rebuilds.generation(operator.name),
                "next_offset": branch.next_offset,
                "records": branch.records,
                "dead_lettered": branch.dead_lettered,
                "arrays": operator.state(buffer),
            }
            for branch in self.branches
            for operator in branch.operators
        }
        return {
            "topic": self.plan.topic,
            "partition": self.partition,
            "generation": self._generation,
            "revision": self.rebuilds.deployment.revision,
            "declared": {pipeline.name: describe_pipeline(pipeline) for pipeline in self.plan.pipelines},
            "records": self.records,
            "ticks": self.ticks,
            "dead_lettered": self.dead_lettered,
            "skipped": self.skipped,
            "ledger": self.ledger(),
            PLACEMENT: asdict(self.placement),
            "components": components,
        }

    def restore(self, snapshot: Mapping[str, Any]) -> list[str]:
        """Restore a snapshot (with whole arrays); return the names of missing operators, which start at offset 0.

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
        self.placement = Placement.of_checkpoint(snapshot)
        components = self.rebuilds.current_components(snapshot)
        self._refuse_moved_pipelines(components)
        return [name for branch in list(self.branches) for name in self._restore_branch(branch, components)]

    def _live_windows(self) -> Iterator[tuple[Branch, WindowOperator]]:
        """Yield the pipelines that publish rows and are not catching up."""
        for branch in self.branches:
            if (
                isinstance(branch.head, WindowOperator)
                and branch.repeats is None
                and branch.next_offset == self.live_offset
            ):
                yield branch, branch.head

    def _new_branch(self, head: Operator, followers: list[Follower], repeats: Branch | None = None) -> Branch:
        return Branch(head, followers, self.rebuilds.first_offset(head.name), repeats=repeats)

    def _add_join(self, pipeline: PlannedPipeline) -> JoinOperator:
        join = JoinOperator(
            pipeline,
            partition=self.partition,
            generation=self.rebuilds.deployment.generation(pipeline.name),
            upstream_partitions=self._upstream_partitions,
        )
        self.branches.append(self._new_branch(join, []))
        self.repairs |= {pipeline.name: join.repairs} if join.repairs else {}
        return join

    def _outcomes(self, head: Operator) -> tuple[str, dict[str, int]] | None:
        """Return the pipeline of an operator that has a line in the ledger, and its counts."""
        if isinstance(head, JoinOperator):
            return head.pipeline.name, head.counts
        if (aggregation := self.aggregations.get(head.name)) is None:
            return None
        return head.name, {**aggregation.windows.counts, **_conditions(aggregation)}

    def _new_repartition(self, kind: type[_Repartition], rekey: PlannedRekey, event_time: str) -> _Repartition:
        generation = self.rebuilds.deployment.generation(reader_of(rekey))
        return kind(rekey, event_time=event_time, partition=self.partition, generation=generation)

    def _new_windows(self, kind: type[_Windows], pipeline: PlannedPipeline) -> _Windows:
        return kind(
            pipeline,
            self.plan.forwards.get(pipeline.name, ()),
            partition=self.partition,
            generation=self.rebuilds.generation(pipeline.name),
            upstream_partitions=self._upstream_partitions,
            has_alerts=bool(self.plan.alerts.get(pipeline.name)),
            lookups=self._lookups,
        )

    def validate(self, records: RecordColumns) -> tuple[StageBatch, list[RowError]]:
        """Return the valid ticks and events, and an error for each other record. Safe to call while records are processed."""
        events = self._decoder.decode(records)
        return validate_records(
            records, events, self.plan, max_ahead_ms=self.max_ahead_ms, upstream_partitions=self._upstream_partitions
        )

    def _run(self, branches: Sequence[Branch], whole: Flow) -> None:
        """Pass each branch the records that it has not processed yet."""
        records, rejections = whole.records, list[Rejection]()
        for branch in branches:
            if branch.next_offset >= records.next_offset:
                continue
            batch = self.rebuilds.skip_old_events(branch.head.name, _from_offset(whole.batch, branch.next_offset))
            flow = Flow(records, batch, whole.log_end, whole.output)
            for part in branch.head.parts(flow) if isinstance(branch.head, WindowOperator) else [flow]:
                for operator in branch.operators:
                    operator.process(part)
            unseen = len(records) - int(np.searchsorted(records.offset, branch.next_offset))
            branch.records += unseen
            branch.dead_lettered += unseen - len(flow.batch) + sum(len(r.offsets) for r in flow.rejections)
            branch.next_offset = records.next_offset
            rejections += flow.rejections
        whole.output.dead.extend(dead_letters(records, list(self._errors_of(records, rejections))))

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
        self._restore_operator(branch.head, head)
        branch.next_offset = int(head["next_offset"])
        # Older checkpoints have only the counts of the stage, which are the same except for a branch that was behind.
        branch.records = int(head.get("records", self.records))
        branch.dead_lettered = int(head.get("dead_lettered", self.dead_lettered))
        missing = []
        for follower in list(branch.followers):
            stored = components.get(follower.name)
            if stored is not None and int(stored["next_offset"]) == branch.next_offset:
                self._restore_operator(follower, stored)
            elif not follower.start_after(head["arrays"]) and branch.next_offset:
                branch.followers.remove(follower)
                windows = self._new_windows(RepeatingWindowOperator, self.aggregations[branch.head.name].pipeline)
                windows.repeat(self._window_repairs.get(branch.head.name))
                windows.name = f"{follower.name}:{branch.head.name}"
                self.branches.append(self._new_branch(windows, [follower], branch))
                missing += [follower.name] if self._restore_branch(self.branches[-1], components) else []
        return missing

    def _restore_operator(self, operator: Operator, stored: Mapping[str, Any]) -> None:
        if not operator.fingerprint.matches(stored["fingerprint"]):
            # Its rows would have other values, but the write timestamps of the existing ones.
            kind, _, name = operator.name.rpartition(":")
            what = {"alert": f"alert rule {name!r}", "rekey": f"what is copied to {name}"}.get(kind, name)
            raise CheckpointError(
                f"{what} has changed since the last checkpoint of {self.plan.topic}[{self.partition}]",
                hint=APPLY_HINT,
            )
        operator.restore(stored["arrays"])

    def _refuse_moved_pipelines(self, components: Mapping[str, Any]) -> None:
        """Refuse a pipeline that has changed between reading this topic and reading copies: its rows have other offsets."""
        repartitioned = [r.selection.name for r in (*self.plan.rekeys, *self.plan.joined_by) if r.selection is not None]
        moved = [name for name in repartitioned if name in components]
        moved += [p.name for p in self.plan.pipelines if f"rekey:{p.repartition_topic}" in components]
        if moved:
            raise CheckpointError(
                f"{moved[0]} has changed since the last checkpoint of {self.plan.topic}[{self.partition}]: it is "
                f"{'now' if moved[0] in repartitioned else 'no longer'} repartitioned, as `fluvial explain` shows",
                hint=APPLY_HINT,
            )


def _conditions(aggregation: Aggregation) -> dict[str, int]:
    """Return what an audit must know in addition to the counts. Zeros are left out, because older programs reject the names."""
    conditions = {"identified_from": aggregation.identified_from, "holds_rows": int(aggregation.windows.holds_rows)}
    return {name: value for name, value in conditions.items() if value}


def _unmatched(head: Operator) -> dict[str, int]:
    join = head.join if isinstance(head, WindowOperator) else None
    return {"unmatched": join.unmatched} if join and join.unmatched else {}


def _from_offset(batch: StageBatch, offset: int) -> StageBatch:
    if not len(batch) or batch.offset[0] >= offset:
        return batch
    return take_batch(batch, np.arange(int(np.searchsorted(batch.offset, offset)), len(batch)))
