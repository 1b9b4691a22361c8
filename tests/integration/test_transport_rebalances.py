"""Rebalances that involve a suspended member, or two members with the same id."""

import asyncio
import threading
from typing import Any

import pytest
from faust.types import TP

from fluvial.base.transport.app import BatchApp
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings
from support.transport import app_for, eventually, failure_of, fresh_topic, group_id, members, produce, running

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(900),
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


def idle_app(kafka: KafkaSettings, name: str, group: str, **options: Any) -> BatchApp:
    """Return an app whose agent ignores all batches."""
    app = app_for(kafka, name, group, **options)

    @app.agent(app.batch_topic(name))
    async def reads(stream):
        async for _ in stream:
            pass

    return app


class BusyApp:
    """An app that processes a batch until ``may_finish`` is set, which delays a rebalance."""

    def __init__(self, kafka: KafkaSettings, name: str, group: str) -> None:
        self.app = app_for(kafka, name, group, drain_seconds=100)
        self.processing, self.may_finish = asyncio.Event(), asyncio.Event()

        @self.app.agent(self.app.batch_topic(name))
        async def works(stream):
            async for _ in stream:
                self.processing.set()
                await self.may_finish.wait()


@pytest.mark.extended
async def test_suspended_member_discards_its_state(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        assigned_counts: list[int] = []

        async def positions(tps: frozenset[TP]) -> dict[TP, int]:
            assigned_counts.append(len(tps))
            return {}

        group, may_resume = group_id(), threading.Event()
        app = idle_app(kafka, name, group, positions=positions)
        async with running(app):
            await eventually(lambda: assigned_counts == [1])
            app.consumer._thread.thread_loop.call_soon_threadsafe(may_resume.wait)
            try:
                await eventually(lambda: members(kafka, group) == 0)
            finally:
                may_resume.set()
            # A pending commit may cause a second rejoin, which discards the state again.
            await eventually(lambda: 0 in assigned_counts and assigned_counts[-1] == 1)


async def test_member_stops_if_another_one_takes_its_id_while_it_joins(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka, partitions=2) as name:
        group = group_id()
        busy, first = BusyApp(kafka, name, group), idle_app(kafka, name, group, instance_id="worker-1")
        async with running(busy.app):
            failing = asyncio.ensure_future(failure_of(first, 600))
            await eventually(lambda: len(busy.app.consumer.prefixes) == len(first.consumer.prefixes) == 1)
            for partition in (0, 1):
                produce(kafka, name, [b"1"], partition=partition)
            await busy.processing.wait()
            async with running(idle_app(kafka, name, group)):
                await eventually(lambda: first.consumer._joining)
                async with running(idle_app(kafka, name, group, instance_id="worker-1")):
                    error = await failing
                    assert isinstance(error, TransportError)
                    assert "cannot join the group" in str(error)
                    busy.may_finish.set()
