"""The repair service retries after failures, settles only what is published, and gives way to live processing."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from fluvial import Count, Declaration, Pipeline, Tumbling
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.transport.deployment import DeploymentRecord, PipelineRebuild, RebuildInput
from fluvial.base.transport.messages import columns_of
from fluvial.errors import PublishError, TransportError
from fluvial.pipelines.repair import service
from fluvial.pipelines.repair.protocol import repairs_in
from fluvial.pipelines.repair.service import RepairHost, RepairService
from fluvial.pipelines.repair.slices import Surroundings
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from support.repairs import SteppedWorker

HOURS = Pipeline(READINGS, key="sensor_id", window=Tumbling(HOUR_MS), aggregates={"n": Count()}, table="hours")
READ_SECONDS = 0.5


@dataclass
class Host:
    """A worker with one late event, and its log. Time passes only while the service reads or sleeps."""

    now: float = 0.0
    read_failures: int = 0
    publish_error: Exception | None = None
    is_revoked_while_reading: bool = False
    published: list[Any] = field(default_factory=list)
    errors: list[Exception] = field(default_factory=list)
    pipelines: tuple[Pipeline, ...] = (HOURS,)
    # The first read goes on for so many batches.
    empty_batches: int = 0
    is_live: bool = True
    reads: int = 0

    def __post_init__(self) -> None:
        self.worker = SteppedWorker(Declaration(self.pipelines))
        sensor = {"sensor_id": "a", "site": "", "metric": "m", "value": 1.0}
        self.worker.send([sensor | {"event_time": minute * MINUTE_MS} for minute in (0, 70, 5)])
        (self.stage,) = (stage for stage in self.worker.stages.values() if stage.records)
        self.partitions = [SimpleNamespace(stage=self.stage, lock=asyncio.Lock(), has_new_repairs=False)]
        encoder = SimpleNamespace(encode=lambda correction: [correction], encode_alert_requests=lambda *_: [])
        host = RepairHost(
            lambda: self.partitions,
            lambda _: encoder,
            self.publish,
            lambda *_: None,
            self.fail_stop,
            lambda: self.now,
            lambda: self.is_live,
        )
        self.service = RepairService(host, self)

    @property
    def pending(self) -> int:
        return repairs_in(self.stage)["hours"].pending

    async def surroundings(self, pipeline: Pipeline, partition: int) -> Surroundings:
        return Surroundings([(0, 3)])

    async def read(self, topic: str, partition: int, offsets: tuple[int, int]) -> AsyncGenerator[Any]:
        self.now += READ_SECONDS
        self.reads += 1
        if self.read_failures:
            self.read_failures -= 1
            raise TransportError("Kafka does not answer")
        if self.is_revoked_while_reading:
            self.partitions = []
        batches, self.empty_batches = self.empty_batches, 0
        for _ in range(batches):
            yield SimpleNamespace(columns=lambda: columns_of(topic, partition, [], 0))
        yield SimpleNamespace(columns=lambda: columns_of(topic, partition, self.worker.log_of(self.stage), 3))

    async def close(self) -> None:
        pass

    async def publish(self, records: list[Any]) -> None:
        if self.publish_error is not None:
            raise self.publish_error
        self.published += records

    async def fail_stop(self, error: Exception) -> None:
        self.errors.append(error)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host()

    async def sleep(seconds: float) -> None:
        host.now += seconds
        await asyncio.sleep(0)

    monkeypatch.setattr(service, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep}))
    return host


async def run_until(host: Host, condition: Any) -> None:
    async with host.service, asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 — the service has no event for it
            await asyncio.sleep(0)


@pytest.mark.parametrize("is_live", [True, False])
async def test_a_failed_read_is_reported_and_repeated(
    host: Host, caplog: pytest.LogCaptureFixture, is_live: bool
) -> None:
    host.is_live = is_live
    host.read_failures = 2
    await run_until(host, lambda: not host.pending)
    assert caplog.text.count("late events wait for their repair: Kafka does not answer") == 2
    assert [correction.rows["n"].values.tolist() for correction in host.published] == [[2]]
    assert (host.partitions[0].has_new_repairs, host.errors) == (True, [])


@pytest.mark.parametrize("is_live", [True, False])
async def test_an_event_stays_pending_if_its_row_is_not_acknowledged(host: Host, is_live: bool) -> None:
    host.is_live = is_live
    host.publish_error = PublishError("no acknowledgement")
    await run_until(host, lambda: host.errors)
    assert (host.errors, host.pending, host.stage.ledger()["hours"]["repair_due"]) == ([host.publish_error], 1, 1)


async def test_the_job_of_a_revoked_partition_is_left_to_its_next_owner(host: Host) -> None:
    host.is_revoked_while_reading = True
    await host.service.repair_all()
    assert (host.published, host.pending) == ([], 1)


async def test_an_endless_repair_does_not_hold_up_another_pipeline(host: Host) -> None:
    busy = Host(pipelines=(HOURS, replace(HOURS, table="others")), empty_batches=10**9)
    await run_until(busy, lambda: busy.service.jobs)
    assert sorted(repairs.pending for repairs in repairs_in(busy.stage).values()) == [0, 1]


@pytest.mark.parametrize(("end_offset", "pending"), [(3, 0), (4, 1)])
async def test_a_rebuild_repairs_nothing_before_it_has_read_the_former_late_events(
    host: Host, end_offset: int, pending: int
) -> None:
    stage, count = host.stage, host.stage.partition + 1
    rebuild = PipelineRebuild(inputs=(RebuildInput(stage.plan.topic, (0,) * count, (end_offset,) * count),))
    stage.rebuilds = StageRebuilds(stage.plan, stage.partition, DeploymentRecord(0, {"hours": rebuild}))
    await host.service.repair_all()
    assert host.pending == pending


@pytest.mark.parametrize(("is_backlog", "share"), [(False, 1), (True, service.BUSY_SHARE)])
async def test_repairs_get_a_small_share_of_the_time_during_a_backlog(
    host: Host, is_backlog: bool, share: float
) -> None:
    host.stage.unread_offsets = int(is_backlog)
    await host.service.repair_all()
    assert (host.pending, READ_SECONDS / host.now) == (0, pytest.approx(share))


async def test_a_repair_stops_giving_way_when_the_backlog_ends(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    backlog_end = 2 * READ_SECONDS
    monkeypatch.setattr(type(host.stage), "is_backlog", property(lambda _: host.now < backlog_end))
    await host.service.repair_all()
    assert host.pending == 0
    assert host.now <= backlog_end + service.BACKLOG_POLL_SECONDS


async def test_a_bounded_run_repairs_during_a_backlog_only_if_a_queue_is_full(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.is_live = False
    host.stage.unread_offsets = 1
    await run_until(host, lambda: host.now > 60 or host.reads)
    assert (host.reads, host.pending) == (0, 1)

    monkeypatch.setattr(service, "COLLECTED_ENTRIES", 1)
    await run_until(host, lambda: not host.pending)
    assert host.reads == 1


@pytest.mark.parametrize(("pipelines", "passes"), [(service.MOST_JOBS, 1), (service.MOST_JOBS + 1, 2)])
async def test_the_pipelines_of_a_bounded_run_read_and_decode_together(pipelines: int, passes: int) -> None:
    host = Host(pipelines=tuple(replace(HOURS, table=f"hours_{number}") for number in range(pipelines)), is_live=False)
    host.stage.validate = Mock(wraps=host.stage.validate)
    await host.service.repair_all()
    assert [correction.rows["n"].values.tolist() for correction in host.published] == [[2]] * pipelines
    assert host.reads == host.stage.validate.call_count == passes
