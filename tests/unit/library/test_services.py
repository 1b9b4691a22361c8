"""Services in a thread of their own: how they stop, fail and restart."""

import asyncio
import signal
import threading

import pytest

from fluvial import Fluvial
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.errors import FluvialError, TransportError
from fluvial.library import services
from fluvial.services import reloading
from fluvial.services.lifecycle import stop_on_signal
from support.rooms import ROOMS


class FakeServices:
    """Takes the place of worker and sink, and of the record of the deployment."""

    def __init__(self) -> None:
        self.history: list[str] = []
        self.fail, self.change = threading.Event(), threading.Event()

    async def run(self, settings, catalog, started, follow) -> None:
        self.history.append("start")
        try:
            with stop_on_signal():
                async with follow(settings, []):
                    started()
                    await wait_for(self.fail.is_set)
            raise TransportError("Kafka is gone")
        finally:
            await asyncio.sleep(0.01)
            self.history.append("stop")

    async def wait_for_revision(self, settings, revision) -> str:
        await wait_for(self.change.is_set)
        self.change.clear()
        return "the deployment has changed"


async def wait_for(condition) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 — it is set in another thread
            await asyncio.sleep(0.005)


@pytest.fixture
def fake(monkeypatch) -> FakeServices:
    fake = FakeServices()
    monkeypatch.setattr(services, "run_together", fake.run)
    monkeypatch.setattr(reloading, "wait_for_revision", fake.wait_for_revision)
    monkeypatch.setattr(
        reloading, "read_revision", lambda settings: (DeploymentRecord(revision=len(fake.history)), None)
    )
    return fake


async def test_services_run_during_the_block_and_leave_signals_alone(fake):
    handler = signal.getsignal(signal.SIGTERM)
    async with Fluvial(ROOMS).running():
        assert (fake.history, signal.getsignal(signal.SIGTERM)) == (["start"], handler)
    assert fake.history == ["start", "stop"]


async def test_a_failed_service_ends_the_block_with_its_error(fake):
    async def serve() -> None:
        async with Fluvial(ROOMS).running():
            fake.fail.set()
            await asyncio.Event().wait()

    with pytest.raises(TransportError, match="Kafka is gone"):
        await serve()


async def test_the_block_does_not_begin_if_services_cannot_start(fake, monkeypatch):
    def refuse(settings):
        raise TransportError("no broker")

    monkeypatch.setattr(reloading, "read_revision", refuse)
    with pytest.raises(TransportError, match="no broker"):
        async with Fluvial(ROOMS).running():
            pytest.fail("the block began")


async def test_an_error_of_the_block_stops_the_services_and_stays_as_it_is(fake):
    with pytest.raises(KeyError):
        async with Fluvial(ROOMS).running():
            raise KeyError
    assert fake.history == ["start", "stop"]


async def test_cancelling_twice_still_waits_for_the_stop(fake):
    task = asyncio.create_task(Fluvial(ROOMS).run())
    await wait_for(lambda: fake.history)
    while not task.done():
        task.cancel()
        await asyncio.sleep(0)
    assert (task.cancelled(), fake.history) == (True, ["start", "stop"])


async def test_closing_stops_the_services(fake):
    async with Fluvial(ROOMS) as app:
        task = asyncio.create_task(app.run())
        await wait_for(lambda: fake.history)
    assert fake.history == ["start", "stop"]
    await asyncio.wait([task])


async def test_services_restart_when_the_deployment_changes(fake):
    async with Fluvial(ROOMS).running():
        fake.change.set()
        await wait_for(lambda: len(fake.history) == 3)
    assert fake.history == ["start", "stop", "start", "stop"]


async def test_services_run_only_once_at_a_time(fake):
    app = Fluvial(ROOMS)
    async with app.running():
        with pytest.raises(FluvialError, match="runs its services already"):
            await app.catch_up()
