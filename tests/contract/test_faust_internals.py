"""Internals of Faust, mode and aiokafka that the transport relies on: an upgrade that changes one fails here."""

import asyncio
import dis
import inspect
from functools import partial
from importlib.metadata import version
from types import SimpleNamespace
from typing import Any

import aiokafka
import faust
import numpy as np
import pytest
from aiokafka import errors
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer import fetcher, group_coordinator
from aiokafka.consumer.fetcher import FetchResult
from aiokafka.protocol import commit
from aiokafka.structs import OffsetAndMetadata, TopicPartition
from faust.transport import consumer as faust_consumer
from faust.transport.drivers import aiokafka as faust_driver
from faust.transport.drivers import by_url

from fluvial.base.formats import record_batches
from fluvial.base.transport import consumer
from fluvial.base.transport import consumer as driver
from fluvial.base.transport.admin import RETENTION_MS, correct_committed_offsets
from fluvial.base.transport.app import BatchApp, BatchTopic, batch_app
from fluvial.base.transport.consumer import AckOnResume
from fluvial.base.transport.fetch import FetchedBatch, compile_kernels, enable_batches
from fluvial.base.transport.thread import ConsumerThread
from fluvial.settings import KafkaSettings
from support.record_batches import Rec, build, marker


def parameters(function: Any) -> list[str]:
    return list(inspect.signature(function).parameters)


@pytest.mark.parametrize(
    ("package", "pinned"), [("faust-streaming", "0.15.6"), ("mode-streaming", "0.7.1"), ("aiokafka", "0.15.0")]
)
def test_packages_have_the_checked_versions(package: str, pinned: str) -> None:
    assert version(package) == pinned


def test_stalled_agents_are_only_looked_for_outside_batch_topics() -> None:
    checked = []
    member = object.__new__(consumer.Consumer)
    member.app = SimpleNamespace(batch_topic_names={"batches"})
    member._thread = SimpleNamespace(verify_event_path=lambda now, tp: checked.append(tp.topic))
    for topic in ("batches", "records"):
        member.verify_event_path(0.0, TopicPartition(topic, 0))
    assert checked == ["records"]
    assert "self.verify_event_path(" in inspect.getsource(faust_consumer.Consumer.verify_all_partitions_active)


def test_url_scheme_selects_our_transport() -> None:
    assert by_url("kafka+batch://broker:9092") is driver.Transport
    assert by_url("kafka://broker:9092") is faust_driver.Transport


# --- aiokafka's fetcher


def test_one_method_handles_fetch_responses_and_creates_both_classes_by_name() -> None:
    names = fetcher.Fetcher._proc_fetch_request.__code__.co_names
    assert {"MemoryRecords", "PartitionRecords", "FetchResult"} <= set(names)
    assert parameters(fetcher.PartitionRecords) == [
        "tp",
        "records",
        "aborted_transactions",
        "fetch_offset",
        "key_deserializer",
        "value_deserializer",
        "check_crcs",
        "isolation_level",
    ]


class Response:
    """A fetch response, version 11."""

    API_VERSION = 11

    def __init__(self, topic: str, raw: bytes, aborted: list[tuple[int, int]]) -> None:
        self.topics = [(topic, [(0, 0, 100, 90, 0, aborted, -1, raw)])]


class PartitionState:
    """What aiokafka stores about an assigned partition."""

    has_valid_position = True
    paused = False
    highwater = lso = timestamp = None

    def __init__(self, position: int) -> None:
        self.position = position

    def consumed_to(self, position: int) -> None:
        self.position = position


async def fetched(
    topic: str, raw: bytes, *, offset: int = 0, aborted: list[tuple[int, int]] | None = None
) -> tuple[FetchResult | None, PartitionState]:
    """Let a changed fetcher handle a response for ``topic``; only the topic "batched" is read in batches."""
    state = PartitionState(offset)
    assignment = SimpleNamespace(active=True, state_value=lambda tp: state)

    async def send(node: int, request: Any) -> Response:
        return Response(topic, raw, aborted or [])

    stub = SimpleNamespace(
        _client=SimpleNamespace(send=send, _get_conn=None),
        _client_rack=None,
        _records={},
        _subscriptions=SimpleNamespace(subscription=SimpleNamespace(assignment=assignment)),
        _key_deserializer=None,
        _value_deserializer=None,
        _check_crcs=True,
        _isolation_level=fetcher.READ_COMMITTED,
        _prefetch_backoff=0.1,
        _preferred_read_replica={},
    )
    enable_batches(stub, frozenset({"batched"}))
    request = SimpleNamespace(topics=[(topic, [(0, offset, 1 << 20)])])
    await stub._proc_fetch_request(assignment, 1, request)
    return stub._records.get(TopicPartition(topic, 0)), state


RAW = build([Rec(i, 0, None, b"%d" % i) for i in range(3)], base_offset=5)


async def test_batch_topic_yields_one_batch_per_partition_and_advances_the_position() -> None:
    raw = RAW + build([Rec(0, 0, None, b"aborted")], base_offset=8, producer_id=3, transactional=True)
    result, state = await fetched("batched", raw + marker(9, 3, commit=False), offset=6, aborted=[(3, 8)])
    [record] = result.getall()
    batch = record.value
    assert isinstance(batch, FetchedBatch)
    assert (batch.topic, batch.partition, batch.first_offset, batch.next_offset) == ("batched", 0, 6, 10)
    assert record.offset == 9
    assert batch.columns().offset.tolist() == [6, 7]
    assert batch.columns().next_offset == 10
    assert state.position == 10
    assert (state.highwater, state.lso) == (100, 90)
    assert batch.log_end == 90
    assert not result.has_more()


def test_reading_compiles_nothing_after_the_kernels_are_compiled() -> None:
    compile_kernels()
    before = [len(kernel.signatures) for kernel in (record_batches._count, record_batches._read, record_batches._parse)]
    headers = record_batches.walk(RAW)
    record_batches.parse("t", 0, 6, RAW, headers, np.array([0]), 8)
    after = [len(kernel.signatures) for kernel in (record_batches._count, record_batches._read, record_batches._parse)]
    assert before == after


async def test_batch_fetched_before_a_seek_is_dropped() -> None:
    result, state = await fetched("batched", RAW, offset=5)
    state.position = 0
    assert result.getall() == []
    assert state.position == 0


async def test_other_topics_of_the_same_consumer_yield_records() -> None:
    result, state = await fetched("single", RAW, offset=6)
    assert [(r.offset, r.value) for r in result.getall()] == [(6, b"1"), (7, b"2")]
    assert state.position == 8


async def test_empty_response_yields_nothing() -> None:
    result, state = await fetched("batched", b"", offset=6)
    assert result is None
    assert state.position == 6


async def test_other_consumers_of_the_process_are_not_changed() -> None:
    await fetched("batched", RAW)
    assert fetcher.Fetcher._proc_fetch_request.__globals__["PartitionRecords"] is fetcher.PartitionRecords
    assert fetcher.MemoryRecords is aiokafka.record.memory_records.MemoryRecords


@pytest.mark.parametrize(
    "name",
    [
        "_isolation_level",
        "_auto_offset_reset",
        "_max_partition_fetch_bytes",
        "_partition_assignment_strategy",
        "_fetch_min_bytes",
        "_fetch_max_bytes",
        "_fetch_max_wait_ms",
        "_retry_backoff_ms",
        "_consumer_timeout",
    ],
)
def test_consumer_options_are_read_at_start(name: str) -> None:
    assert name in aiokafka.AIOKafkaConsumer.__init__.__code__.co_names
    assert name in aiokafka.AIOKafkaConsumer.start.__code__.co_names


def test_wait_of_fetches_is_read_for_each_request() -> None:
    plan_fetches = fetcher.Fetcher._get_actions_per_node
    assert parameters(plan_fetches) == ["self", "assignment"]
    assert {
        "_fetch_max_wait_ms",
        "_fetch_min_bytes",
        "_fetcher_timeout",
        "_records",
        "has_valid_position",
        "paused",
    } <= set(plan_fetches.__code__.co_names)
    assert "_get_actions_per_node" in fetcher.Fetcher._fetch_requests_routine.__code__.co_names


def test_backoff_of_fetches_is_read_for_each_response() -> None:
    assert "_prefetch_backoff" in fetcher.Fetcher._proc_fetch_request.__code__.co_names


def test_client_request_timeout_is_read_when_connecting() -> None:
    assert "_request_timeout_ms" in aiokafka.client.AIOKafkaClient._get_conn.__code__.co_names
    assert "_request_timeout_ms" in aiokafka.AIOKafkaConsumer.__init__.__code__.co_names
    assert "_retry_backoff" in aiokafka.client.AIOKafkaClient.__init__.__code__.co_names


def test_connection_reads_its_timeout_for_every_request() -> None:
    assert "_request_timeout" in aiokafka.conn.AIOKafkaConnection.send.__code__.co_names
    assert "_conns" in aiokafka.client.AIOKafkaClient._get_conn.__code__.co_names


def test_client_closes_connections_that_know_their_open_requests() -> None:
    assert {"_client", "close"} <= set(aiokafka.AIOKafkaConsumer.stop.__code__.co_names)
    assert {"_requests", "_writer"} <= set(aiokafka.conn.AIOKafkaConnection.close.__code__.co_names)


def test_coordinator_sends_requests_and_reports_errors_through_two_methods() -> None:
    coordinator = group_coordinator.GroupCoordinator
    assert parameters(coordinator._send_req) == ["self", "request"]
    assert parameters(coordinator._push_error_to_user) == ["self", "exc"]


def test_coordinator_takes_its_assignment_while_it_joins() -> None:
    coordinator = group_coordinator.GroupCoordinator
    assert parameters(coordinator._do_rejoin_group) == ["self", "subscription"]
    assert "_on_join_complete" in coordinator._do_rejoin_group.__code__.co_names
    assert parameters(coordinator._on_join_complete)[3:] == ["protocol", "member_assignment_bytes"]
    assert parameters(coordinator._lookup_assignor) == ["self", "name"]


class Coordinator:
    """The part of aiokafka's group coordinator that sends requests; ``answers`` are the next responses."""

    group_id, generation, member_id, coordinator_id, _retry_backoff_ms = "g", 1, "m", 1, 0
    _do_fetch_commit_offsets = group_coordinator.GroupCoordinator._do_fetch_commit_offsets
    _do_commit_offsets = group_coordinator.GroupCoordinator._do_commit_offsets

    def __init__(self, *answers: Any) -> None:
        self.answers, self.requests, self.lookups = list(answers), list[Any](), 0
        correct_committed_offsets(self)

    async def _send_req(self, request: Any) -> Any:
        self.requests.append(request)
        return self.answers.pop(0)

    async def ensure_coordinator_known(self) -> None:
        pass

    def coordinator_dead(self) -> None:
        self.lookups += 1


PLACE = TopicPartition("t", 0)
FOUND = commit.OffsetFetchResponse_v3(0, [("t", [(0, 7, "", 0)])], 0)


@pytest.mark.parametrize(
    ("error", "lookups"),
    [
        (errors.NotCoordinatorForGroupError, 1),
        (errors.GroupCoordinatorNotAvailableError, 1),
        (errors.GroupLoadInProgressError, 0),
    ],
)
async def test_committed_offsets_are_requested_again_if_the_coordinator_is_not_ready(
    error: type[errors.BrokerResponseError], lookups: int
) -> None:
    for response in (commit.OffsetFetchResponse_v2([], error.errno), commit.OffsetFetchResponse_v3(0, [], error.errno)):
        coordinator = Coordinator(response, FOUND)
        found = await group_coordinator.GroupCoordinator.fetch_committed_offsets(coordinator, [PLACE])
        assert found[PLACE].offset == 7
        assert coordinator.lookups == lookups


async def test_unreadable_committed_offsets_are_an_error() -> None:
    coordinator = Coordinator(commit.OffsetFetchResponse_v3(0, [], errors.GroupAuthorizationFailedError.errno))
    with pytest.raises(errors.GroupAuthorizationFailedError, match="the offsets of group g cannot be read"):
        await group_coordinator.GroupCoordinator.fetch_committed_offsets(coordinator, [PLACE])


async def test_offsets_are_committed_with_their_own_retention() -> None:
    coordinator = Coordinator(commit.OffsetCommitResponse_v3(0, [("t", [(0, 0)])]))
    await group_coordinator.GroupCoordinator._do_commit_offsets(coordinator, None, {PLACE: OffsetAndMetadata(7, "")})
    (request,) = coordinator.requests
    versions = commit.OffsetCommitRequest._CLASSES
    assert [version.API_VERSION for version in versions] == [2, 3]  # versions from 5 on have no such field
    assert [request.build(version).retention_time for version in versions] == [RETENTION_MS] * 2


async def test_a_deleted_topic_keeps_no_commit_from_ending() -> None:
    unknown = errors.UnknownTopicOrPartitionError.errno
    coordinator = Coordinator(
        commit.OffsetCommitResponse_v3(0, [("t", [(0, 0)]), ("deleted", [(0, unknown)])]),
        commit.OffsetCommitResponse_v3(0, [("t", [(0, 0)])]),
    )
    coordinator._commit_lock = asyncio.Lock()
    coordinator._client = SimpleNamespace(
        force_metadata_update=partial(asyncio.sleep, 0), cluster=SimpleNamespace(partitions_for_topic={"t": {0}}.get)
    )
    offsets = dict.fromkeys([PLACE, TopicPartition("deleted", 0)], OffsetAndMetadata(7, ""))
    await group_coordinator.GroupCoordinator.commit_offsets(coordinator, None, offsets)
    assert [topic for topic, _ in coordinator.requests[1].build(commit.OffsetCommitRequest_v3).topics] == ["t"]


# --- Faust's consumer


OVERRIDDEN = (
    "perform_seek",
    "seek_to_committed",
    "seek",
    "ack",
    "_to_message",
    "_wait_for_ack",
    "_filter_tps_with_pending_acks",
    "_new_offset",
    "_should_commit",
    "_add_gap",
    "force_commit",
    "getmany",
    "_wait_next_records",
    "on_buffer_drop",
    "resume_partitions",
    "_drain_messages",
    "on_partitions_assigned",
    "on_partitions_revoked",
    "wait_empty",
)


@pytest.mark.parametrize("name", [*OVERRIDDEN, "track_message", "commit_and_end_transactions"])
def test_overridden_methods_exist_with_the_same_parameters(name: str) -> None:
    assert parameters(getattr(faust_driver.Consumer, name)) == parameters(getattr(consumer.Consumer, name))


@pytest.mark.parametrize(
    "name",
    ["_create_worker_consumer", "on_start", "highwater", "close", "_stopped_set", "_fetch_records", "on_thread_stop"],
)
def test_overridden_thread_methods_exist_with_the_same_parameters(name: str) -> None:
    thread = faust_driver.AIOKafkaConsumerThread
    assert parameters(getattr(thread, name)) == parameters(getattr(ConsumerThread, name))


def test_a_later_agent_is_served_from_the_next_assignment_on() -> None:
    conductor = consumer.BatchConductor.__base__
    assert {"_topics", "_acking_topics", "_subscription_changed"} <= set(conductor.__init__.__code__.co_names)
    assert "_topics" in conductor._update_tp_index.__code__.co_names
    assert "_rebalance_listener" in faust_driver.AIOKafkaConsumerThread.subscribe.__code__.co_names


def test_partitions_are_assigned_through_the_consumers_listener() -> None:
    assert "RebalanceListener" in faust_driver.AIOKafkaConsumerThread.__post_init__.__code__.co_names
    assert parameters(faust_driver.ConsumerRebalanceListener.on_partitions_assigned) == ["self", "assigned"]
    assert "_is_changelog_tp" in dir(faust_driver.Consumer)


def test_commits_use_the_overridden_methods() -> None:
    names = {
        name
        for method in ("force_commit", "_commit_tps", "_filter_committable_offsets")
        for name in inspect.unwrap(getattr(faust_consumer.Consumer, method)).__code__.co_names
    }
    assert {"_filter_tps_with_pending_acks", "_new_offset", "_should_commit", "_commit_offsets"} <= names


def test_drain_loop_uses_getmany_and_waits_for_the_flow() -> None:
    names = faust_consumer.Consumer._drain_messages.__code__.co_names
    assert {"callback", "getmany", "_read_offset", "_add_gap", "suspend_flow"} <= set(names)


def test_rebalances_and_stops_drain_through_wait_empty() -> None:
    for method in ("_on_partitions_revoked", "_stop_consumer"):
        assert "_consumer_wait_empty" in getattr(faust.App, method).__code__.co_names
    assert "wait_empty" in faust.App._consumer_wait_empty.__code__.co_names
    assert batch_app("g", KafkaSettings(), topics=[]).conf.stream_wait_empty


# --- streams, topics, agents


def test_streams_run_our_generator_with_and_without_the_compiled_one() -> None:
    names = set(faust.Stream.__aiter__.__code__.co_names)
    assert {"_c_aiter", "_py_aiter"} <= names
    assert AckOnResume._c_aiter is AckOnResume._py_aiter


def stored(maker: Any) -> set[str]:
    """Return the attributes that a function sets."""
    return {str(i.argval) for i in dis.get_instructions(maker) if i.opname == "STORE_ATTR"}


def shadowed(ours: type, base: type) -> set[str]:
    """Return the names of the base class, including attributes of its instances, that our class also has."""
    makers = [vars(c)["__init__"] for c in base.__mro__ if "__init__" in vars(c)]
    inherited = {name for maker in makers if inspect.isfunction(maker) for name in stored(maker)}
    stock = set(dir(base)) | {name for c in base.__mro__ for name in vars(c).get("__annotations__", {})} | inherited
    mine = set(vars(ours)) | (stored(ours.__init__) if "__init__" in vars(ours) else set())
    return {name for name in mine & stock if not name.startswith("__")} - {"_abc_impl", "logger"}


def test_our_classes_shadow_no_names_by_accident() -> None:
    assert shadowed(AckOnResume, faust.Stream) == {"_py_aiter", "_c_aiter", "ack"}
    assert shadowed(BatchApp, faust.App) == {
        "_crash",
        "_wait_for_table_recovery_completed",
        "on_started",
        "on_started_init_extra_services",
        "on_stop",
        "start",
        "stop",
    }
    assert shadowed(consumer.Consumer, faust_driver.Consumer) == {
        *OVERRIDDEN,
        "_get_active_partitions",
        "_new_consumer_thread",
        "RebalanceListener",
        "verify_event_path",
    }


def test_app_uses_our_classes_and_a_bounded_buffer() -> None:
    app = batch_app("g", KafkaSettings(), topics=[BatchTopic("t")], buffered_batches=3)
    topic = app.batch_topic("t")
    assert isinstance(app.stream(topic), AckOnResume)
    queue = topic.clone(is_iterator=False).queue
    assert (queue.pressure_high_size, queue.pressure_drop_size) == (3, 1)
    paused: list[str] = []
    resumed: list[str] = []

    def resume() -> None:
        resumed.append("p")

    for _ in range(5):
        queue.put_nowait_enhanced("batch", on_pressure_high=lambda: paused.append("p"), on_pressure_drop=resume)
    assert (paused, queue.full()) == (["p"], False)
    for _ in range(5):
        queue.get_nowait()
    assert resumed == ["p"]


async def test_opaque_value_reaches_the_agent_with_a_handle_per_stream() -> None:
    app = batch_app("g", KafkaSettings(), topics=[BatchTopic("t")])
    batch = FetchedBatch("t", 0, 0, 1, 10, lambda: None)
    message = SimpleNamespace(value=batch, headers=None, topic="t", partition=0, offset=0)
    first, second = [await app.batch_topic("t").decode(message, propagate=True) for _ in range(2)]
    first.value.hold()
    assert (first.value.held, second.value.held, batch.held) == (True, False, False)


def test_decode_errors_call_the_topics_handlers() -> None:
    names = set(faust.Topic._compile_decode.__code__.co_names)
    assert {"on_key_decode_error", "on_value_decode_error"} <= names


def test_agent_task_runs_through_execute_actor() -> None:
    assert "_execute_actor" in faust.Agent._prepare_actor.__code__.co_names


def test_state_of_a_group_of_sixty_members_fits_into_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    assignor = batch_app("group", KafkaSettings(), topics=[BatchTopic("t", partitions=512)]).assignor
    topics = {f"results-{i}" for i in range(8)}
    cluster = SimpleNamespace(partitions_for_topic=lambda topic: set(range(512)))

    def member(number: int, assigned: Any = None) -> Any:
        monkeypatch.setattr(type(assignor), "_url", f"http://worker-{number}:6066")
        if assigned is not None:
            assignor.on_assignment(assigned)
        return assignor.metadata(topics)

    first = assignor.assign(cluster, {i: member(i) for i in range(60)})
    # Members send their last assignment for the next one.
    members = {i: member(i, assigned) for i, assigned in first.items()}
    second = assignor.assign(cluster, members)
    assert sorted(p for m in second.values() for topic, ps in m.assignment if topic == "results-0" for p in ps) == [
        *range(512)
    ]
    assert sum(len(part.encode()) for parts in (members, second) for part in parts.values()) < 1_000_000


def test_connections_are_streams_that_one_method_of_the_client_returns() -> None:
    assert "_get_conn" in aiokafka.AIOKafkaClient.ready.__code__.co_names
    assert {"_reader", "_writer", "StreamReader"} <= set(AIOKafkaConnection.connect.__code__.co_names)
    assert "_limit" in asyncio.StreamReader.feed_data.__code__.co_names
