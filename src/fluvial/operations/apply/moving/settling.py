"""Runs the stages of all partitions inside a command until they are settled.

A resize or a restore needs such a state, but each partition has written its checkpoint at a moment of its own.

The stages first replay the in-flight records of their logs, and so repeat what workers have published. Then they drain: the
logs continue in memory, with what the stages send each other and with marks, until every view has finished one last epoch. No
clock takes part.

The in-flight records must be causally closed: with a shuffled record, they have the record at which its sender has sent it.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import CheckpointError
from fluvial.stream_apps.views.messages.epoch_numbers import era_of, number_epoch, time_of
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.marks import mark_record, refresh_mark
from fluvial.stream_apps.views.runtime.mark_requests import can_continue
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage

# By topic and partition.
Stages = Mapping[tuple[str, int], PartitionStage]
Publish = Callable[[PartitionStage, StageOutput], None]

# One last epoch suffices, unless an erasure makes a partition give it up.
MAX_EPOCHS = 8


class Settler:
    """Runs all partitions of some tables and views outside a worker. Blocking; methods raise the errors of views.

    Attributes:
        stages: their decoders must know the schemas with which ``writers`` encodes shuffled records.
        publish: gets the rows, alerts and dead letters of each batch.
        newest_record_ms: the latest broker time of any record so far.
    """

    def __init__(self, stages: Stages, writers: TopicEncoders, publish: Publish) -> None:
        self.stages = dict(sorted(stages.items()))
        self.publish = publish
        self._writers = writers
        # The shuffled records that wait for each partition. They follow the in-flight records, as if their senders had crashed.
        # Receivers drop those that they know.
        self._shuffled = defaultdict[tuple[str, int], list[ProducerRecord]](list)
        self.newest_record_ms = 0

    def replay(self, records: RecordColumns) -> None:
        """Process the next records of a real log. They may begin before the offset of their stage."""
        stage = self.stages[records.topic, records.partition]
        self.newest_record_ms = int(records.timestamp.max(initial=self.newest_record_ms))
        if stage.is_catching_up:
            self._pass_on(stage, stage.catch_up(records))
        if records.next_offset > stage.live_offset:
            self._pass_on(stage, stage.process(records))

    def append(self, topic: str, partition: int, records: Sequence[ProducerRecord], time_ms: int) -> None:
        """Process records that no real log has, with one broker time. The partition must have replayed its real records."""
        stage = self.stages[topic, partition]
        if behind := [branch.step.name for branch in stage.branches_before(stage.live_offset)]:
            raise CheckpointError(
                f"{', '.join(behind)} has not read all records of {topic}[{partition}]", hint="let the workers catch up"
            )
        numbered = enumerate(records, stage.live_offset)
        plain = [PlainRecord(offset, time_ms, one.key, one.value, one.headers) for offset, one in numbered]
        self.replay(columns_of(topic, partition, plain, stage.live_offset + len(plain)))

    def drain(self) -> None:
        """Finish all work. Afterwards, the partitions of a table have one horizon, and those of a view one epoch."""
        self._level_horizons()
        self.finish_epochs()

    def finish_epochs(self) -> None:
        """Finish all work and one last epoch. Unlike `drain`, it leaves each partition's horizon as it is."""
        self._finish_work(self.stages)
        for _ in range(MAX_EPOCHS):
            epoch = self._end_epoch()
            self._finish_work(self.stages)
            views = self._list_views()
            unsettled = {view.name for view in views if not all(_has_finished(one, epoch) for one in view.runners)}
            if not unsettled:
                return
        names = ",".join(sorted(unsettled))
        raise CheckpointError(f"view {names} does not finish its epoch", hint=f"run `fluvial apply --rebuild {names}`")

    def deliver(self) -> None:
        """Let the shuffle topic process what waits for it. Afterwards, only the topics of tables can be replayed."""
        self._finish_work({place: stage for place, stage in self.stages.items() if not stage.plan.tables})

    def keep_steps(self, names: Collection[str]) -> None:
        """Drop all other tables and views."""
        for stage in self.stages.values():
            stage.branches = [branch for branch in stage.branches if branch.step.name in names]
        self.stages = {place: stage for place, stage in self.stages.items() if stage.branches}

    def expire(self, topic: str, partition: int, horizon_ms: int) -> None:
        """Move the horizon of a partition of a table."""
        # With the shortest retention, a horizon is not rounded.
        mark = mark_record(self.stages[topic, partition].plan, partition, RETENTION_HEADER, b"1")
        self.append(topic, partition, [mark], horizon_ms + 1)

    def _pass_on(self, stage: PartitionStage, output: StageOutput) -> None:
        for encoded in encode_output(StageOutput(plain=output.plain), stage.plan, self._writers):
            assert isinstance(encoded, EncodedRecords)
            for record in encoded.records:
                self._shuffled[encoded.topic, record.partition or 0].append(record)
        # The marks that a stage asks for would impose the memory limit of this process.
        self.publish(stage, replace(output, plain=[], marks=[]))

    def _list_views(self) -> Iterator[ViewOperator]:
        return (view for stage in self.stages.values() for view in stage.operators_of(ViewOperator))

    def _level_horizons(self) -> None:
        horizons = defaultdict[str, dict[int, int]](dict)
        for (topic, partition), stage in self.stages.items():
            for operator in stage.operators_of(TableOperator):
                horizons[topic][partition] = operator.table.history.horizon_ms
        for topic, by_partition in horizons.items():
            latest_ms = max(by_partition.values())
            for partition, horizon_ms in by_partition.items():
                if horizon_ms < latest_ms:
                    self.expire(topic, partition, latest_ms)

    def _finish_work(self, stages: Stages) -> None:
        """Do all that needs no further barrier. Receivers take turns with senders, so that few records wait."""
        time_ms = time_of(self._choose_epoch())
        has_worked = True
        while has_worked:
            has_worked = False
            for place, stage in stages.items():
                if records := self._shuffled.pop(place, None) or _list_due_marks(stage):
                    # A shuffled record has the time of its cause, and is invalid if its broker time is much earlier.
                    self.append(*place, records, time_ms if stage.plan.tables else max(time_ms, self.newest_record_ms))
                    has_worked = True
        for stage in stages.values():
            stage.join_views()

    def _choose_epoch(self) -> int:
        """Return the first epoch that follows all earlier epochs, and includes all changes."""
        views = list(self._list_views())
        last_epoch = max((runner.input.newest_epoch for view in views for runner in view.runners), default=0)
        time_ms = max((view.progress.newest_change_ms for view in views), default=0)
        return max(last_epoch + 1, number_epoch(era_of(last_epoch), time_ms))

    def _end_epoch(self) -> int:
        epoch = self._choose_epoch()
        generations: dict[str, int] = {}
        for view in self._list_views():
            if view.progress.has_barriers:
                generations |= view.progress.generations
        for place, stage in self.stages.items():
            if stage.plan.tables:
                self.append(*place, [refresh_mark(stage.plan, stage.partition, generations, epoch)], time_of(epoch))
        return epoch


def _list_due_marks(stage: PartitionStage) -> list[ProducerRecord]:
    generations = {
        runner.view.name: view.progress.generations[runner.view.name]
        for view in stage.operators_of(ViewOperator)
        for runner in view.runners
        if can_continue(runner) or (runner.input.is_local and runner.is_dirty)
    }
    return [refresh_mark(stage.plan, stage.partition, generations)] if generations else []


def _has_finished(runner: ViewRunner, epoch: int) -> bool:
    has_epoch = runner.input.is_local or runner.input.skipped_epoch < epoch == runner.input.finished_epoch
    return has_epoch and not runner.is_dirty
