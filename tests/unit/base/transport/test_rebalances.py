"""Rebalances that coincide with another one, a suspended member, or recreated topics."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from types import SimpleNamespace
from typing import Any

import pytest
from aiokafka.client import ConnectionGroup
from aiokafka.errors import IllegalStateError, KafkaError
from aiokafka.protocol.group import HeartbeatRequest, JoinGroupRequest, SyncGroupRequest
from faust.transport.drivers import aiokafka as stock
from faust.types import TP

from fluvial.base.transport import app as transport
from fluvial.base.transport.app import BatchApp, BatchTopic, batch_app
from fluvial.base.transport.consumer import FULL_BUFFER_SECONDS, Consumer
from fluvial.errors import ProvisioningError, TransportError
from fluvial.settings import KafkaSettings

P, Q = TP("t", 0), TP("t", 1)


class Thread:
    """The thread of a consumer, for a group whose assignment the test defines."""

    def __init__(self, consumer: Consumer) -> None:
        self.assigned: set[TP] = set()
        self.sought: Mapping[TP, int] = {}
        self.missing_topics: list[str] = []
        self._consumer = consumer

    def list_missing_topics(self) -> list[str]:
        return self.missing_topics

    def assignment(self) -> set[TP]:
        return self.assigned

    async def earliest_offsets(self, *tps: TP) -> dict[TP, int]:
        return dict.fromkeys(tps, 0)

    async def highwaters(self, *tps: TP) -> dict[TP, int]:
        return dict.fromkeys(tps, 100)

    async def seek_all(self, positions: Mapping[TP, int]) -> None:
        self.sought = positions

    async def joins(self, generation: int, *tps: TP) -> None:
        """Complete a rebalance."""
        await self._consumer.on_partitions_revoked(self.assigned)
        self.assigned = set(tps)
        await self._consumer.on_partitions_assigned(self.assigned, generation)


class Asked:
    """The app's `positions`, which waits until it may return."""

    def __init__(self) -> None:
        self.asked: list[frozenset[TP]] = []
        self.was_asked = asyncio.Event()
        self.may_answer = asyncio.Event()
        self.may_answer.set()

    async def __call__(self, tps: frozenset[TP]) -> dict[TP, int]:
        self.asked.append(tps)
        self.was_asked.set()
        await self.may_answer.wait()
        return dict.fromkeys(tps, 7)


@pytest.fixture
def topics(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Kafka's responses about the topics: their ids, or an error; the last one is repeated."""
    responses: list[Any] = [{"t": "id"}]

    def verify(*_: Any) -> dict[str, str]:
        found = responses.pop(0) if len(responses) > 1 else responses[0]
        if isinstance(found, Exception):
            raise found
        return found

    monkeypatch.setattr(transport, "verify_topics", verify)
    return responses


@pytest.fixture
async def member(topics: list[Any]) -> tuple[BatchApp, Thread, Asked]:
    positions = Asked()
    app = batch_app("g", KafkaSettings(), topics=[BatchTopic("t")], positions=positions)

    async def faust(*_: Any) -> None:
        pass

    consumer = app.consumer
    consumer._thread.thread_loop.close()
    consumer._on_partitions_revoked = consumer._on_partitions_assigned = faust
    thread = consumer._thread = Thread(consumer)
    return app, thread, positions


async def test_idle_partition_does_not_delay_one_with_a_full_buffer(member: Any) -> None:
    app, thread, _ = member
    await thread.joins(1, P, Q)
    fetches = []

    async def fetch(**arguments: Any) -> dict[TP, Any]:
        fetches.append((set(arguments["active_partitions"]), arguments["timeout"]))
        return {}

    app.consumer._getmany, app.in_recovery = fetch, False
    for change in (app.consumer.on_buffer_full, app.consumer.on_buffer_drop):
        change(P)
        await app.consumer._wait_next_records(1.0)
    assert fetches == [({Q}, FULL_BUFFER_SECONDS), ({P, Q}, 1.0)]


async def test_positions_are_discarded_if_the_group_rebalances_again(member: Any) -> None:
    app, thread, positions = member
    await thread.joins(1, P, Q)
    positions.may_answer.clear()
    seeking = asyncio.create_task(app.consumer.perform_seek())
    await positions.was_asked.wait()
    await app.consumer.on_partitions_revoked({P, Q})
    positions.may_answer.set()
    with pytest.raises(IllegalStateError):
        await seeking
    assert app.consumer.prefixes == {}, "the watchdog would report them as stalled, although another member reads them"
    thread.assigned = {P}
    await app.consumer.on_partitions_assigned({P}, 2)
    await app.consumer.perform_seek()
    assert set(app.consumer.prefixes) == {P}
    assert app.failure is None


async def test_member_without_work_says_so_once(member: Any, caplog: pytest.LogCaptureFixture) -> None:
    app, thread, _ = member
    await thread.joins(1)
    await thread.joins(2)
    assert app.consumer.is_standby
    assert caplog.text.count(f"To give it work, {app.standby_hint}") == 1
    await thread.joins(3, P)
    assert not app.consumer.is_standby


async def test_member_without_topics_names_one(member: Any, caplog: pytest.LogCaptureFixture) -> None:
    _, thread, _ = member
    thread.missing_topics = ["orders"]
    await thread.joins(1)
    assert "Kafka has lost topics such as orders" in caplog.text
    assert "more members than partitions" not in caplog.text


async def test_app_is_notified_when_its_state_is_no_longer_valid(member: Any) -> None:
    _, thread, positions = member
    await thread.joins(4, P)
    await thread.joins(5, P, Q)
    await thread.joins(5, P, Q)
    assert positions.asked == []
    await thread.joins(6)
    assert positions.asked == [frozenset()], "it has no partitions now"
    await thread.joins(7, P)
    await thread.joins(9, P)
    assert positions.asked == [frozenset()] * 2, "another member may have had it in generation 8"


class Coordinator:
    """The part of aiokafka's coordinator that the thread uses."""

    def __init__(self) -> None:
        self.coordinator_id = 1
        self.connection = SimpleNamespace(_request_timeout=0.0)
        self.waited: list[float] = []
        self.kept: list[Exception] = []

    async def _send_req(self, request: Any) -> None:
        self.waited.append(self.connection._request_timeout)

    async def _push_error_to_user(self, error: Exception) -> None:
        self.kept.append(error)

    async def _on_join_complete(self, *_: Any) -> None:
        pass

    async def _do_rejoin_group(self, _: Any) -> bool:
        return True

    async def _do_commit_offsets(self, *_: Any) -> None:
        pass


@pytest.fixture
async def coordinator(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[BatchApp, Coordinator]]:
    """An app whose thread has started with this coordinator."""
    app, found = batch_app("g", KafkaSettings(), topics=[BatchTopic("t")]), Coordinator()
    thread = app.consumer._thread
    client = SimpleNamespace(_conns={(1, ConnectionGroup.COORDINATION): found.connection})
    fetcher = SimpleNamespace(_client=SimpleNamespace(_get_conn=None), _get_actions_per_node=None)
    thread._consumer = SimpleNamespace(_coordinator=found, _client=client, _fetcher=fetcher)

    async def start(_: Any) -> None:
        pass

    monkeypatch.setattr(stock.AIOKafkaConsumerThread, "on_start", start)
    await thread.on_start()
    yield app, found
    thread.thread_loop.close()


async def test_member_that_cannot_join_stops_even_without_a_fetch(
    coordinator: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, aiokafkas = coordinator
    failed: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    async def fail_stop(error: Exception) -> None:
        failed.set_result(error)

    monkeypatch.setattr(app, "fail_stop", fail_stop)
    fenced = KafkaError("fenced")
    await aiokafkas._push_error_to_user(fenced)
    assert "cannot join the group g" in str(await asyncio.wait_for(failed, 30))
    assert aiokafkas.kept == [fenced]


async def test_only_joins_have_a_long_timeout(coordinator: Any) -> None:
    _, aiokafkas = coordinator
    await aiokafkas._send_req(HeartbeatRequest("g", 1, "m"))
    await aiokafkas._send_req(JoinGroupRequest("g", 1, 1, "m", None, "consumer", []))
    await aiokafkas._send_req(SyncGroupRequest("g", 1, "m", None, []))
    await aiokafkas._send_req(HeartbeatRequest("g", 1, "m"))
    assert aiokafkas.waited == [10.0, 100.0, 100.0, 10.0]


async def test_topics_are_verified_at_every_assignment(member: Any, topics: list[Any]) -> None:
    app, thread, _ = member
    topics[:] = [{"t": "id"}, TransportError("no answer", hint="wait"), {"t": "another id"}]
    for generation, known in enumerate(["id", "id", "another id"], 1):
        await thread.joins(generation, P)
        await app.consumer.perform_seek()
        assert app.topic_ids == {"t": known}
    assert app.failure is None
    topics[:] = [ProvisioningError("topic t has 3 partitions, not 2", hint="…")]
    with pytest.raises(ProvisioningError):
        await app.consumer.perform_seek()
    assert app.failure is topics[0]


def test_members_notice_a_rebalance_within_a_second() -> None:
    """They learn of it from the response to a heartbeat. Partitions of a stopped member wait for this."""
    assert batch_app("g", KafkaSettings(), topics=[BatchTopic("t")]).conf.broker_heartbeat_interval <= 1.0
