"""A worker in memory whose repairs, restarts and retention a test controls."""

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest

from fluvial import Declaration, testing
from fluvial.base.formats.columnar.records import Column, RecordColumns
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.corrections import CorrectionEncoder
from fluvial.pipelines.repair.offline import answer_requests
from fluvial.pipelines.repair.protocol import Job, Outcome, Repairs, repairs_in
from fluvial.pipelines.repair.slices import Offsets, StartRange, Surroundings
from fluvial.pipelines.testing.memory import PipelineWorker
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import PARTITIONS, Deployment, _primary_key, _rows

Place = tuple[str, int]
Tables = Mapping[str, Sequence[Mapping[str, Any]]]
# What depends on the order of the events, or on when a row was computed.
ORIGIN = ("source_partition", "source_offset", "generation")


class SteppedWorker(PipelineWorker):
    """``read_offsets`` counts what repairs have read. They cannot read event topics before ``first_offset``.

    With ``is_live``, it has a clock, like a worker that is not bounded: see `wait`.
    """

    def __init__(self, declaration: Declaration, *, is_live: bool = False) -> None:
        super().__init__(Deployment(Catalog([declaration])))
        self.topic = next(iter(self._deployment.catalog.event_topics))
        self.read_offsets = self.first_offset = 0
        self.is_live, self.seconds = is_live, 0
        self.ranges: list[StartRange] = []
        self.checkpoints: dict[Place, dict[str, Any]] = {}
        self._tombstones: dict[tuple[str, tuple[Any, ...]], int] = {}

    @property
    def stages(self) -> Mapping[Place, PartitionStage]:
        return self._stages

    def send(self, events: Sequence[Mapping[str, Any]]) -> None:
        """Publish events, and process them and what results from them, without repairs."""
        self.publish_events(self.topic, events)
        self.process()

    def process(self) -> None:
        while unread := [place for place, log in self._logs.items() if len(log) > self._stages[place].next_offset]:
            for place in unread:
                self._process(place)

    def repair(self) -> None:
        """Repair until nothing is due, without ending the run."""
        self.process()
        while self._repair():
            self.process()

    def wait(self, seconds: int) -> None:
        """Let time pass. Each second, all partitions publish what is due, and then process and repair what they have got."""
        for _ in range(seconds):
            self.seconds += 1
            for place in self._stages:
                self._flush(place)
            self.repair()

    def tables(self) -> Tables:
        return {name: list(rows.values()) for name, rows in self._tables.items()}

    def log_of(self, stage: PartitionStage) -> list[PlainRecord]:
        return self._logs[stage.plan.topic, stage.partition]

    def ledger(self, pipeline: str) -> Counter[str]:
        return sum((Counter(stage.ledger().get(pipeline, {})) for stage in self._stages.values()), Counter())

    def checkpoint(self, place: Place) -> None:
        self.checkpoints[place] = snapshot = self._stages[place].state()
        for component in snapshot["components"].values():
            component["arrays"] = arrays_of(component["arrays"])

    def restart(self, place: Place) -> None:
        """Continue from the last checkpoint."""
        self._stages[place] = self._new_stage(*place)
        if place in self.checkpoints:
            self._stages[place].restore(self.checkpoints[place])

    def disturb(self, rng: random.Random) -> None:
        """Do some work of random partitions. Records, checkpoints and kills also come in the middle of a job."""
        for place in rng.choices(list(self._stages), k=2 * len(self._stages)):
            stage = self._stages[place]
            if len(self._logs[place]) > stage.next_offset:
                self._process(place)
            for repairs in repairs_in(stage).values():
                if rng.random() < 0.5 and (job := repairs.take_job()) is not None:
                    if len(self._logs[place]) > stage.next_offset:
                        self._process(place)
                    if rng.random() < 0.2:
                        self.checkpoint(place)
                    outcome = self._do_job(stage, repairs, job)
                    if rng.random() < 0.9:
                        repairs.settle(job, outcome)
            if self.is_live:
                self.seconds += rng.choice((1, 20))
                self._flush(place)
            if rng.random() < 0.3:
                self.checkpoint(place)
            elif rng.random() < 0.1:
                self.restart(place)

    def _process(self, place: Place) -> None:
        stage, log = self._stages[place], self._logs[place]
        if stage.is_catching_up:
            output = stage.catch_up(columns_of(*place, log[stage.next_offset :], len(log)))
            counts = dict.fromkeys(self._deployment.plans, PARTITIONS)
            self._append_copies(encode_output(output, stage.plan, self._deployment.writers, counts))
        else:
            super()._process(place)
        self._apply_tombstones()

    def _flush(self, place: Place) -> None:
        stage, counts = self._stages[place], dict.fromkeys(self._deployment.plans, PARTITIONS)
        output = stage.flush(Flush(FlushReason.TIMER, self.seconds))
        self._write_rows(output)
        self._append_copies(
            encode_output(StageOutput(rekeyed=output.rekeyed), stage.plan, self._deployment.writers, counts)
        )
        self._apply_tombstones()

    def _new_encoder(self, stage: PartitionStage) -> CorrectionEncoder:
        return replace(super()._new_encoder(stage), sends_previews=self.is_live)

    def _do_job(self, stage: PartitionStage, repairs: Repairs, job: Job) -> Outcome:
        def read(offsets: Offsets) -> list[RecordColumns]:
            assert offsets[1] <= job.index.end
            return self._read_log(stage, offsets)

        outcome = answer_requests(repairs.recompute(job, stage, self._surroundings(stage)), read)
        for correction in outcome.corrections:
            self._write_correction(stage, correction)
        return outcome

    def _surroundings(self, stage: PartitionStage) -> Surroundings:
        first = self.first_offset if stage.plan.topic == self.topic else 0
        return Surroundings([(first, len(self.log_of(stage)))], ranges=self.ranges)

    def _read_log(self, stage: PartitionStage, offsets: Offsets) -> list[RecordColumns]:
        ((first, _),) = self._surroundings(stage).available
        begin, end = offsets
        assert first <= begin < end <= max(repairs.next_offset for repairs in repairs_in(stage).values())
        self.read_offsets += end - begin
        return super()._read_log(stage, offsets)

    def _delete_rows(self, pipeline: PlannedPipeline, deleted: Mapping[str, Column]) -> None:
        for row in _rows(deleted, self._deployment.schemas[pipeline.result_topic]):
            key = pipeline.name, _primary_key(pipeline, row)
            self._tombstones[key] = max(self._tombstones.get(key, 0), row["source_offset"])
        self._apply_tombstones()

    def _apply_tombstones(self) -> None:
        """After a restart, rows are written again. As in Cassandra, a later deletion still hides them."""
        for (name, key), offset in self._tombstones.items():
            if key in self._tables[name] and self._tables[name][key]["source_offset"] <= offset:
                del self._tables[name][key]


def in_order(declaration: Declaration, events: Sequence[Mapping[str, Any]], until: Any) -> Tables:
    """Return the tables after the same events in the order of their times, when none is late."""
    result = testing.run(declaration, sorted(events, key=lambda event: event["event_time"]), until=until)
    assert not result.late
    return result.tables


def assert_same_tables(tables: Tables, expected: Tables, ignored: Sequence[str] = ()) -> None:
    """Compare tables whose rows are in the same order, except for their origin."""
    assert tables.keys() == expected.keys()
    for name, rows in tables.items():
        assert len(rows) == len(expected[name]), name
        for row, expected_row in zip(rows, expected[name], strict=True):
            for column, value in expected_row.items():
                if column not in (*ORIGIN, *ignored):
                    is_number = isinstance(value, float) or (
                        isinstance(value, list) and value and isinstance(value[0], float)
                    )
                    close = pytest.approx(value, rel=1e-9, abs=1e-9) if is_number else value
                    assert row[column] == close, (name, column, row, expected_row)
