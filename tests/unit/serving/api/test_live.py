"""Live rows: a shared reader, bounded queues, resumption without loss; and streams that stop when the client disconnects."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from fluvial.base.web.keys import Grant
from fluvial.errors import TransportError
from fluvial.serving.api import access, live_queues
from fluvial.serving.api.app import api_app
from fluvial.serving.api.capacity import Capacity
from fluvial.serving.api.live import MAX_CATCHING_UP, LiveEvent, LiveHub, parse_last_event_id
from fluvial.serving.api.live_queues import Subscriber
from fluvial.serving.api.live_rows import LiveBatch, LiveReader, LiveRow
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.queries import ChunkReader
from support.api import Client, FakeReader, asked, create_api, minute
from support.transport import eventually


class FakeLog:
    """A result topic in memory with two partitions; None stands for a record that is no row."""

    def __init__(self) -> None:
        self.records: dict[int, list[str | None]] = {0: [], 1: []}
        self.first = {0: 0, 1: 0}
        self.opened = self.open = 0
        self.fails = False
        self.answers = asyncio.Event()
        self.answers.set()
        self._more = asyncio.Event()

    def add(self, partition: int, *values: str | None) -> None:
        self.records[partition] += values
        self._more.set()

    def tables(self) -> Mapping[str, tuple[str, ...]]:
        return {"sensor_minute": ("sensor_id",)}

    def identify(self, table: str) -> object:
        return None

    @asynccontextmanager
    async def reading(self, table: str) -> AsyncIterator[LiveReader]:
        await self.answers.wait()
        if self.fails:
            raise TransportError("no answer from Kafka at 10.1.2.3")
        self.opened += 1
        self.open += 1
        try:
            yield self
        finally:
            self.open -= 1

    async def bounds(self) -> Mapping[int, tuple[int, int]]:
        return {p: (self.first[p], len(r)) for p, r in self.records.items()}

    async def batches(self, start: Mapping[int, int]) -> AsyncIterator[LiveBatch]:
        at = dict(start)
        while True:
            self._more.clear()
            for p in at:
                found = self.records[p][at[p] :][:3]
                if found:
                    rows = tuple(
                        LiveRow(v.partition("/")[0], at[p] + i + 1, json.dumps(v)) for i, v in enumerate(found) if v
                    )
                    at[p] += len(found)
                    yield LiveBatch(p, rows, at[p])
            if all(at[p] == len(self.records[p]) for p in at):
                await self._more.wait()


def hub(log: FakeLog, **options: Any) -> LiveHub:
    return LiveHub(log, **({"max_subscribers": 10, "queue_rows": 100, "heartbeat_seconds": 60.0} | options))


async def next_events(events: AsyncIterator[LiveEvent], n: int) -> list[LiveEvent]:
    """Return the next n events, without pings."""
    found: list[LiveEvent] = []
    async with asyncio.timeout(60):
        while len(found) < n:
            event = await anext(events)
            if event.kind != "ping":
                found.append(event)
    return found


def rows(events: list[LiveEvent]) -> list[str]:
    return [json.loads(e.data) for e in events]


async def test_new_rows_have_ids_with_the_next_offsets() -> None:
    log = FakeLog()
    log.add(0, "old/1")
    async with hub(log).subscribe("sensor_minute", (), None) as events:
        first = await anext(events)
        assert (first.kind, json.loads(first.data)) == ("ping", {"table": "sensor_minute"})
        log.add(0, "s1/2", None, "s2/3")
        log.add(1, "s1/9")
        found = await next_events(events, 3)
        assert sorted(rows(found)) == ["s1/2", "s1/9", "s2/3"]
        assert found[-1].id == "0:4,1:1"


@pytest.mark.parametrize("fails", [False, True])
async def test_stream_starts_while_kafka_does_not_answer(fails: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluvial.serving.api.live.START_SECONDS", 0.0)
    log = FakeLog()
    log.add(0, "s1/1", "s1/2")
    log.answers.clear()
    live = hub(log, heartbeat_seconds=0.01)
    async with live.subscribe("sensor_minute", (), {0: 1, 1: 0}) as events:
        for _ in range(3):
            first = await anext(events)
            assert (first.kind, first.id) == ("ping", "0:1,1:0")
        log.fails = fails
        log.answers.set()
        [event] = await next_events(events, 1)
        assert (event.kind, event.id) == (("dropped", "0:1,1:0") if fails else ("row", "0:2,1:0"))


async def test_stream_ends_if_the_api_stops_before_kafka_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluvial.serving.api.live.START_SECONDS", 0.0)
    log = FakeLog()
    log.answers.clear()
    live = hub(log)
    async with live.subscribe("sensor_minute", (), None) as events:
        await anext(events)
        await live.close()
        assert "shutting down" in (await next_events(events, 1))[0].data


async def test_client_that_is_ahead_of_the_shared_reader_has_no_gap_and_no_repetition() -> None:
    log = FakeLog()
    live = hub(log)
    async with live.subscribe("sensor_minute", (), None):
        log.records[0] += ["s1/1", "s1/2"]  # the shared reader does not notice yet
        async with live.subscribe("sensor_minute", (), {0: 2, 1: 0}) as events:
            assert (await anext(events)).id == "0:2,1:0"
            log.add(0, "s1/3")
            assert rows(await next_events(events, 1)) == ["s1/3"]


async def test_streams_of_a_changed_view_end_with_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    log, changed_log = FakeLog(), FakeLog()
    monkeypatch.setattr(changed_log, "identify", lambda table: "changed" if table == "a" else None)
    live = hub(log)
    async with live.subscribe("a", (), None) as changed, live.subscribe("b", (), None) as unchanged:
        await live.replace_source(changed_log)
        assert [event.kind async for event in changed] == ["ping", "gap", "dropped"]
        log.add(0, "s1/1")
        assert rows(await next_events(unchanged, 1)) == ["s1/1"]
        async with live.subscribe("a", (), None):
            assert changed_log.open == 1


async def test_only_subscribed_keys_are_sent() -> None:
    log = FakeLog()
    async with hub(log).subscribe("sensor_minute", ["s2"], None) as events:
        await anext(events)
        log.add(0, "s1/1", "s2/2", "s1/3", "s2/4")
        assert rows(await next_events(events, 2)) == ["s2/2", "s2/4"]


async def test_prefix_restricts_live_and_missed_rows() -> None:
    log = FakeLog()
    live = hub(log, heartbeat_seconds=0.01)
    log.add(0, "p7a/1", "p8a/2", "p7b/3")
    async with (
        live.subscribe("sensor_minute", (), None) as everything,
        live.subscribe("sensor_minute", (), {0: 0, 1: 0}, prefix="p7") as restricted,
        live.subscribe("sensor_minute", ["p7a", "p8a"], None, prefix="p7") as named,
    ):
        assert rows(await next_events(restricted, 2)) == ["p7a/1", "p7b/3"]
        await anext(named)
        log.add(1, "p8a/4", "p7a/5", "p8b/6")
        assert rows(await next_events(everything, 3)) == ["p8a/4", "p7a/5", "p8b/6"]
        assert rows(await next_events(restricted, 1)) == rows(await next_events(named, 1)) == ["p7a/5"]


async def test_clients_share_one_reader() -> None:
    log = FakeLog()
    live = hub(log)
    async with live.subscribe("sensor_minute", (), None) as a:
        async with live.subscribe("sensor_minute", (), None) as b:
            await anext(a)
            await anext(b)
            log.add(1, "x/1")
            assert rows(await next_events(a, 1)) == rows(await next_events(b, 1)) == ["x/1"]
            assert (log.opened, log.open, live.subscribers) == (1, 1, 2)
        assert log.open == 1
    assert (log.open, live.subscribers) == (0, 0)


@pytest.mark.parametrize("cut", range(12))
async def test_reconnected_client_gets_each_row_once(cut: int) -> None:
    log = FakeLog()
    live = hub(log)
    values = [f"s/{i}" for i in range(12)]
    seen: list[str] = []
    async with live.subscribe("sensor_minute", (), {0: 0, 1: 0}) as events:
        await anext(events)
        for i, v in enumerate(values[:6]):
            log.add(i % 2, v, None)
        got = await next_events(events, min(cut, 6)) if cut else []
        seen += rows(got)
        last = got[-1].id if got else "0:0,1:0"
    for i, v in enumerate(values[6:9]):
        log.add(i % 2, v)
    async with live.subscribe("sensor_minute", (), parse_last_event_id(last)) as events:
        for i, v in enumerate(values[9:]):
            log.add(i % 2, v)
        seen += rows(await next_events(events, 12 - len(seen)))
    assert sorted(seen) == sorted(values)
    for partition in (0, 1):
        mine = [v for v in log.records[partition] if v]
        assert [v for v in seen if v in mine] == mine


async def test_deleted_offsets_are_reported_as_a_gap() -> None:
    log = FakeLog()
    log.add(0, *(f"s/{i}" for i in range(5)))
    log.first[0] = 3
    async with hub(log).subscribe("sensor_minute", (), {0: 1}) as events:
        gap, *found = await next_events(events, 3)
        assert (gap.kind, rows(found)) == ("gap", ["s/3", "s/4"])
    async with hub(log).subscribe("sensor_minute", (), {0: 99}) as events:
        assert [e.kind for e in await next_events(events, 1)] == ["gap"]


async def test_added_partition_is_read_from_its_start() -> None:
    log = FakeLog()
    log.add(0, "s/0")
    log.add(1, "s/1", "s/2")
    async with hub(log).subscribe("sensor_minute", (), {0: 1}) as events:
        assert rows(await next_events(events, 2)) == ["s/1", "s/2"]


@pytest.mark.parametrize("turn_seconds", [0, 60])
@pytest.mark.parametrize("queue_rows", [1, 2, 4, 50])
async def test_burst_reaches_a_client_that_reads(
    queue_rows: int, turn_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_queues, "TURN_SECONDS", turn_seconds)
    log = FakeLog()
    async with hub(log, queue_rows=queue_rows).subscribe("sensor_minute", ["a", "b"], None) as events:
        for burst in range(2):
            expected = {key: [f"{key}/{burst}/{i}" for i in range(100)] for key in "ab"}
            for a, b in zip(*expected.values(), strict=True):
                log.add(0, a, None)
                log.add(1, "another/1", b)
            found = rows(await next_events(events, 200))
            assert {key: [row for row in found if row[0] == key] for key in "ab"} == expected
            await eventually(lambda: log.open == 1)  # it is back at the shared reader


async def test_client_that_does_not_read_is_dropped_and_can_resume(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_queues, "STALL_SECONDS", 0)
    log = FakeLog()
    live = hub(log, queue_rows=4)
    async with live.subscribe("sensor_minute", (), None) as slow, live.subscribe("sensor_minute", (), None) as quick:
        for i in range(9):
            log.add(0, f"s/{i}")
            assert rows(await next_events(quick, 1)) == [f"s/{i}"]
        await eventually(lambda: any(one.ended for one in live._tables["sensor_minute"].subscribers))
        *queued, last = await next_events(slow, 5)
        assert rows(queued) == [f"s/{i}" for i in range(4)]
        assert (last.kind, last.id, log.opened) == ("dropped", "0:4,1:0", 1)
        with pytest.raises(StopAsyncIteration):
            await anext(slow)
    async with hub(log).subscribe("sensor_minute", (), parse_last_event_id(last.id)) as again:
        assert rows(await next_events(again, 5)) == [f"s/{i}" for i in range(4, 9)]


async def test_clients_that_stop_reading_leave_the_log_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_queues, "TURN_SECONDS", 0.01)
    monkeypatch.setattr(live_queues, "STALL_SECONDS", 600)
    log = FakeLog()
    live = hub(log, queue_rows=4)
    values = [f"s/{i}" for i in range(30)]
    log.add(0, *values)
    async with AsyncExitStack() as stack:
        for _ in range(MAX_CATCHING_UP + 1):
            stalled = await stack.enter_async_context(live.subscribe("sensor_minute", (), {0: 0, 1: 0}))
            await next_events(stalled, 1)
        async with live.subscribe("sensor_minute", (), {0: 0, 1: 0}) as quick:
            assert rows(await next_events(quick, 30)) == values
        await eventually(lambda: log.open == 1)
        assert max(one.rows for one in live._tables["sensor_minute"].subscribers) <= 4
        assert rows(await next_events(stalled, 29)) == values[1:]
    assert log.open == 0


@pytest.mark.parametrize(("fault", "kinds"), [("retention", ["gap", "row"]), ("outage", ["dropped"])])
async def test_client_that_is_behind_learns_that_the_log_lacks_its_rows(fault: str, kinds: list[str]) -> None:
    log = FakeLog()
    async with hub(log, queue_rows=2).subscribe("sensor_minute", (), None) as events:
        log.add(0, *(f"s/{i}" for i in range(9)))
        log.first[0] = 8
        log.fails = fault == "outage"
        assert rows(await next_events(events, 2)) == ["s/0", "s/1"]
        assert [event.kind for event in await next_events(events, len(kinds))] == kinds


def test_rows_of_other_keys_are_not_queued() -> None:
    follower = Subscriber(frozenset(["mine"]), 4, {})
    follower.offer(LiveBatch(0, (LiveRow("mine", 1, "{}"),), 1))
    for i in range(1, 500):
        follower.offer(LiveBatch(i % 2, (LiveRow("another", i + 1, "{}"),), i + 1))
    assert len(follower.waiting) == 1
    assert follower.waiting[0].reached == {0: 499, 1: 500}


async def test_heartbeat_has_the_position_after_rows_of_other_keys() -> None:
    log = FakeLog()
    async with hub(log, heartbeat_seconds=0.05).subscribe("sensor_minute", ["nobody"], None) as events:
        await anext(events)
        log.add(0, "s/1", "s/2")
        async with asyncio.timeout(60):
            while (ping := await anext(events)).id != "0:2,1:0":
                pass
        assert (ping.kind, json.loads(ping.data)) == ("ping", {"table": "sensor_minute"})


async def test_number_of_clients_is_limited() -> None:
    live = hub(FakeLog(), max_subscribers=1)
    async with live.subscribe("sensor_minute", (), None):
        with pytest.raises(ApiError, match="1 clients are connected"):
            async with live.subscribe("sensor_minute", (), None):
                pass
    async with live.subscribe("sensor_minute", (), None):
        pass


async def test_unreadable_log_is_503_and_retried_for_the_next_client() -> None:
    log = FakeLog()
    live = hub(log)
    log.fails = True
    with pytest.raises(ApiError, match="not available now") as e:
        async with live.subscribe("sensor_minute", (), None):
            pass
    assert e.value.kind == "unavailable"
    assert "10.1.2.3" not in str(e.value)
    log.fails = False
    async with live.subscribe("sensor_minute", (), None) as events:
        assert (await anext(events)).kind == "ping"


async def test_waiting_client_is_rejected_on_shutdown() -> None:
    class Slow(FakeLog):
        async def bounds(self) -> Mapping[int, tuple[int, int]]:
            await asyncio.Event().wait()
            return {}

    live = hub(Slow())

    async def follow() -> None:
        async with live.subscribe("sensor_minute", (), None) as events:
            await anext(events)
            await anext(events)

    following = asyncio.create_task(follow())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    await live.close()
    with pytest.raises(ApiError):
        await asyncio.wait_for(following, 60)


async def test_shutdown_is_announced_to_clients() -> None:
    log = FakeLog()
    live = hub(log)
    async with live.subscribe("sensor_minute", (), None) as events:
        await anext(events)
        await live.close()
        assert "shutting down" in (await next_events(events, 1))[0].data
    assert log.open == 0
    with pytest.raises(ApiError):
        async with live.subscribe("sensor_minute", (), None):
            pass


@pytest.mark.parametrize(
    "text", ["", "x", "1", "1:", "1:2,", "0:-1", "0:1;1:2", "0:" + "9" * 30, "0:1," * 5_000 + "0:1"]
)
def test_invalid_last_event_id_is_rejected(text: str) -> None:
    with pytest.raises(ApiError, match="Last-Event-ID"):
        parse_last_event_id(text)


@pytest.fixture
async def served() -> AsyncIterator[Callable[..., Any]]:
    with ThreadPoolExecutor(2) as pool:

        def make(reader: FakeReader, **options: Any) -> Any:
            api = create_api(reader, pool=pool, **options)
            return api, api_app(api)

        yield make


async def test_stream_is_limited_by_its_client_and_stops_after_a_disconnect(served: Callable[..., Any]) -> None:
    reader = FakeReader({"sensor_minute": [minute("s1", i) for i in range(5_000)]}, batch_rows=500)
    api, app = served(reader)
    client = Client(app, "/v1/query", asked(end=5_000, format="ndjson"))
    client.take(3)
    await eventually(lambda: client.text.count("\n") == 1_500)
    await asyncio.sleep(0)
    assert reader.read <= 2_500
    assert api.capacity.open_count == 1
    await client.leave()
    await eventually(lambda: reader.closed == 1)
    assert reader.read <= 2_500
    assert api.capacity.open_count == 0


def test_chunks_can_be_closed_after_the_thread_pool() -> None:
    """This happens on shutdown, if a client is slower than the time limit."""
    pool = ThreadPoolExecutor(1)
    chunks = ChunkReader(iter([b"x"]), Capacity(pool, 1, 1).scans, None)
    pool.shutdown()
    chunks.close()


async def test_stream_is_aborted_after_an_error(served: Callable[..., Any]) -> None:
    reader = FakeReader({"sensor_minute": [minute("s1", i) for i in range(5_000)]}, batch_rows=1_000)
    api, app = served(reader)
    client = Client(app, "/v1/query", asked(end=5_000, format="csv"))
    client.take(2)
    await eventually(lambda: len(client.messages) >= 3)
    reader.fails = True
    client.take(100)
    with pytest.raises(Exception, match=r"started|does not respond"):
        await asyncio.wait_for(client.task, 60)
    assert not any(m["type"] == "http.response.body" and not m.get("more_body") for m in client.messages)
    assert api.capacity.open_count == 0


async def test_one_key_cannot_have_all_live_streams(served: Callable[..., Any]) -> None:
    grants = {name: Grant(name, tables=("all-views",)) for name in "ab"}
    api, app = served(FakeReader(), live=hub(FakeLog(), max_subscribers=4), grants=grants.get)
    clients = []
    for key in "aaaab":
        clients.append(
            client := Client(app, "/v1/live", {"table": "sensor_minute"}, {"Authorization": f"Bearer {key}"})
        )
        await eventually(lambda client=client: client.messages)
    assert [client.messages[0]["status"] for client in clients] == [200, 200, 200, 503, 200]
    for client in clients:
        client.take(10)
        await client.leave()
    assert api.live.subscribers == 0


@pytest.mark.parametrize("after", [None, "0:0,1:0"])
async def test_live_stream_ends_when_its_key_is_revoked(
    served: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, after: str | None
) -> None:
    monkeypatch.setattr(access, "RECHECK_SECONDS", 0)
    log, grants = FakeLog(), {"key": Grant("screen", tables=("all-views",))}
    log.add(0, "s1/1")
    api, app = served(FakeReader(), live=hub(log, heartbeat_seconds=0.02), grants=grants.get)
    headers = {"Authorization": "Bearer key"} | ({"Last-Event-ID": after} if after else {})
    client = Client(app, "/v1/live", {"table": "sensor_minute"}, headers)
    client.take(3)
    await eventually(lambda: "event: ping" in client.text)
    del grants["key"]
    log.add(0, "s1/secret")
    client.take(1_000)
    async with asyncio.timeout(60):
        await client.task
    assert "secret" not in client.text
    assert client.text.split("\n\n")[-2].startswith('event: revoked\ndata: {"reason":"the API key screen was revoked')
    assert (api.live.subscribers, log.open) == (0, 0)
    again = Client(app, "/v1/live", {"table": "sensor_minute"}, headers)
    again.take(10)
    await again.task
    assert again.messages[0]["status"] == 401


@pytest.mark.parametrize("form", ["csv", "ndjson", "arrow"])
async def test_download_is_aborted_when_its_key_is_revoked(
    served: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setattr(access, "RECHECK_SECONDS", 0)
    grants = {"key": Grant("analyst", tables=("all-views",))}
    reader = FakeReader({"sensor_minute": [minute("s1", i) for i in range(9_000)]}, batch_rows=1_000)
    api, app = served(reader, grants=grants.get)
    client = Client(app, "/v1/query", asked(end=9_000, format=form), {"Authorization": "Bearer key"})
    client.take(1)
    await eventually(lambda: len(client.messages) == 2)
    del grants["key"]
    client.take(1_000)
    with pytest.raises(Exception, match=r"started|was revoked"):
        await asyncio.wait_for(client.task, 60)
    assert not any(m["type"] == "http.response.body" and not m.get("more_body") for m in client.messages)
    assert api.capacity.open_count == 0
    await eventually(lambda: reader.closed == 1)


async def test_live_rows_are_server_sent_events(served: Callable[..., Any]) -> None:
    log = FakeLog()
    api, app = served(FakeReader(), live=hub(log))
    client = Client(app, "/v1/live", {"table": "sensor_minute", "key": "s1"})
    client.take(100)
    await eventually(lambda: "event: ping" in client.text)
    log.add(0, "s1/é")
    await eventually(lambda: "event: row" in client.text)
    assert 'id: 0:1,1:0\nevent: row\ndata: "s1/' in client.text
    assert dict(client.messages[0]["headers"])[b"content-type"].startswith(b"text/event-stream")
    await client.leave()
    assert (api.live.subscribers, log.open) == (0, 0)
    again = Client(app, "/v1/live", {"table": "sensor_minute"}, {"Last-Event-ID": "0:0,1:0"})
    again.take(100)
    await eventually(lambda: "event: row" in again.text)
    await again.leave()
    for params, headers, status in (
        ({"table": "alerts"}, {}, 404),
        ({"table": "sensor_minute"}, {"Last-Event-ID": "zero"}, 400),
        ({"table": "sensor_minute", "key": "s1,temperature"}, {}, 400),
    ):
        wrong = Client(app, "/v1/live", params, headers)
        wrong.take(10)
        await wrong.task
        assert wrong.messages[0]["status"] == status
    assert api.live.subscribers == 0


def test_subscribers_do_not_scan_the_rows_of_a_batch() -> None:
    class Rows(tuple[LiveRow, ...]):
        scans = 0

        def __iter__(self) -> Any:
            self.scans += 1
            return super().__iter__()

    all_rows = Rows(LiveRow(key, i, "{}") for i, key in enumerate(["b2", "a", "b", "c", "b1", "b2"]))
    batch = LiveBatch(0, all_rows, 6)
    cases = [(["b2", "c", "x"], "", [0, 3, 5]), ([], "b", [0, 2, 4, 5]), (["a", "b1"], "b", [4]), ([], "bb", [])]
    for keys, prefix, expected in cases:
        subscriber = Subscriber(frozenset(keys), 10, {}, prefix=prefix)
        subscriber.offer(batch)
        assert [row.next_offset for row in subscriber.waiting[0].rows] == expected
    assert all_rows.scans == 1
