"""What is behind reaches the live offset although events keep arriving."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from faust.types import TP

from fluvial import Declaration
from fluvial.base.transport.fetch import batch_of
from fluvial.stream_apps.worker.isolation import catch_up
from support.stages import Stages, fetch, tick

READINGS = "iot.readings"
PLACE = TP(READINGS, 0)
FETCHED_RECORDS = 10
MAX_FETCHES = 100


def declare_views(*names):
    return Declaration.from_sql(
        "".join(f"CREATE MATERIALIZED VIEW {n} AS SELECT site FROM iot_readings;" for n in names)
    )


class BusyPartition:
    """Reader and consumer of a partition that gets new records between each fetch and its processing."""

    flow_active = True

    def __init__(self, arrivals):
        self.log = [tick(0)] * 50
        before = Stages(declare_views("live")).new(READINGS)
        before.process(fetch(before, self.log))
        self.stage = Stages(declare_views("live", "added")).restart(before)
        self.arrivals = arrivals
        self.is_paused = False
        self.pauses = []
        self.position = 0
        self.is_closed = asyncio.Event()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        self.is_closed.set()

    async def bounds(self, places):
        return {PLACE: (0, len(self.log))}

    def start(self, positions):
        self.position = positions[PLACE]

    def stop(self, place):
        pass

    def pause_partitions(self, tps):
        self.is_paused = True

    def resume_partitions(self, tps):
        self.is_paused = False

    async def fetch(self, seconds, places):
        assert len(self.pauses) < MAX_FETCHES
        self.pauses.append(self.is_paused)
        batch = batch_of(fetch(self.stage, self.log, self.position, self.position + FETCHED_RECORDS), self.position)
        batch.log_end = len(self.log)
        self.position = batch.next_offset
        self.log += [tick(0)] * self.arrivals
        if not self.is_paused:
            self.stage.process(fetch(self.stage, self.log, self.stage.live_offset))
        return [batch]

    async def process(self, batch):
        self.stage.catch_up(batch.columns(), batch.log_end)

    async def catch_up(self):
        app = SimpleNamespace(
            consumer=self, failure=None, add_async_context=mock.AsyncMock(), fail_stop=mock.AsyncMock()
        )
        reader = catch_up.CatchUpReader(mock.Mock(app=app), self.process, mock.Mock())
        with mock.patch.object(catch_up, "open_log_reader", return_value=self):
            await reader.start({PLACE: self.stage})
            await self.is_closed.wait()
            await reader.stop()


@pytest.mark.parametrize("arrivals", [1, FETCHED_RECORDS - 1, FETCHED_RECORDS + 2])
async def test_catching_up_needs_no_pause_in_the_traffic(arrivals):
    partition = BusyPartition(arrivals)
    await partition.catch_up()
    assert not partition.stage.is_catching_up
    assert not partition.is_paused


async def test_live_records_only_wait_for_the_last_batch_while_the_distance_shrinks():
    partition = BusyPartition(arrivals=1)
    await partition.catch_up()
    assert partition.pauses == [False] * 6 + [True]
