"""A copier loses and repeats nothing when the network delays, repeats or drops its requests."""

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from fluvial.producers.external import copier
from fluvial.producers.external.positions import read_position
from fluvial.producers.external.tasks import first_of
from fluvial.services.external import open_copiers
from fluvial.settings import Settings
from support.external import NOON
from support.kafka_proxy import ADD_PARTITIONS_TO_TXN, END_TXN, PRODUCE, KafkaProxy, Request
from support.other_systems import copy_deployment, source_topic
from support.trials.report import SEED

pytestmark = [pytest.mark.faults, pytest.mark.integration]

EVENT_PREFIX = "order-"


class LateCommit:
    """Holds back the first commit request, and delivers it when the broker has a part of the next transaction's events."""

    def __init__(self, proxy: KafkaProxy) -> None:
        self._proxy = proxy
        self._commit: Request | None = None
        self.is_done = False

    async def __call__(self, request: Request) -> bool:
        if request.api_key == END_TXN and self._commit is None:
            self._commit = request
            return await self._answer_commit()
        if self._commit is not None and not self.is_done and EVENT_PREFIX.encode() in request.frame:
            await self._proxy.deliver(request)
            await self._proxy.deliver(self._commit)
            self.is_done = True
        return True

    async def _answer_commit(self) -> bool:
        return False


class LateCommitAfterTimeout(LateCommit):
    """The connection stays open, so the client repeats its request only after the request timeout."""

    async def _answer_commit(self) -> bool:
        return await asyncio.Event().wait()


class UnnoticedCopyOfCommit(LateCommit):
    """The client gets its response, so it cannot know that the request will arrive once more."""

    async def _answer_commit(self) -> bool:
        return True


class RandomFaults:
    """Breaks connections amid requests. Each of these requests is lost, is carried out, or arrives later, maybe twice."""

    KINDS = (PRODUCE, ADD_PARTITIONS_TO_TXN, END_TXN)

    def __init__(self, proxy: KafkaProxy) -> None:
        self._proxy = proxy
        self._rng = random.Random(SEED)
        self._late_requests: list[Request] = []
        self._remaining_faults = {kind: ["lost", "unanswered", "late", "late twice"] for kind in self.KINDS}

    @property
    def is_done(self) -> bool:
        return not self._late_requests and not any(self._remaining_faults.values())

    async def __call__(self, request: Request) -> bool:
        has_events = EVENT_PREFIX.encode() in request.frame
        if has_events and self._late_requests and self._rng.random() < 0.5:
            late_request = self._late_requests.pop(0)
            await self._proxy.deliver(request)
            await self._proxy.deliver(late_request)
        faults = self._remaining_faults.get(request.api_key)
        if not faults or (request.api_key == PRODUCE and not has_events) or self._rng.random() < 0.6:
            return True
        fault = faults.pop(self._rng.randrange(len(faults)))
        if fault == "unanswered":
            await self._proxy.deliver(request)
        self._late_requests += [request] * {"late": 1, "late twice": 2}.get(fault, 0)
        return False


@pytest.fixture(autouse=True)
def _quick_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "RETRY_SECONDS", 0.1)


async def count_copies(cluster: Settings, folder: Path, network_type: type[LateCommit | RandomFaults]) -> Counter[int]:
    """Copy new records until all faults have happened. Return how many records were copied never, once, twice and so on."""
    ids: list[str] = []
    with (
        source_topic(cluster.kafka, 1) as source,
        copy_deployment(cluster, folder, f"External({source.name!r})") as deployment,
        KafkaProxy(deployment.settings.kafka) as proxy,
    ):
        proxy.intercept = network = network_type(proxy)

        async def count_copied() -> int:
            position = await read_position(deployment.settings.kafka, deployment.topic)
            return position.offsets[0] if position else 0

        async def feed_source() -> None:
            while not network.is_done:
                new_ids = [f"{EVENT_PREFIX}{len(ids) + number}" for number in range(100)]
                ids.extend(new_ids)
                await asyncio.to_thread(source.send, [{"id": id_, "event_time": NOON} for id_ in new_ids])
                while await count_copied() < len(ids):  # noqa: ASYNC110 — only Kafka knows
                    await asyncio.sleep(0.1)

        # Without compression, the network can tell events from positions and ticks.
        kafka = proxy.settings.model_copy(update={"compression": "none"})
        settings = deployment.settings.model_copy(update={"kafka": kafka})
        async with asyncio.timeout(300), open_copiers(settings, deployment.catalog) as copiers:
            await first_of(copiers.run(), feed_source())
        assert network.is_done
        copies = Counter(deployment.ids())
    return Counter(copies[id_] for id_ in ids)


@pytest.mark.trial
@pytest.mark.parametrize("network_type", [LateCommit, LateCommitAfterTimeout, RandomFaults])
async def test_each_record_is_copied_once(
    cluster_settings: Settings, tmp_path: Path, network_type: type[LateCommit | RandomFaults]
) -> None:
    assert (await count_copies(cluster_settings, tmp_path, network_type)).keys() == {1}, f"seed {SEED}"


@pytest.mark.extended
async def test_no_position_is_committed_without_its_events(cluster_settings: Settings, tmp_path: Path) -> None:
    assert 0 not in await count_copies(cluster_settings, tmp_path, UnnoticedCopyOfCommit)
