"""The client: events that `send_signal` accepted are delivered in order, over all faults."""

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fluvial.client import AsyncClient, Client, OutboxError, OutboxFullError, sender
from fluvial.errors import SettingsError
from support.gateway import FakeGateway, fake_gateway

pytestmark = pytest.mark.slow

AWAY = "http://127.0.0.1:9"  # the discard port: nothing listens


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "FIRST_DELAY_SECONDS", 0.005)
    monkeypatch.setattr(sender, "MAX_DELAY_SECONDS", 0.05)


@pytest.fixture
def gateway() -> Iterator[FakeGateway]:
    with fake_gateway() as fake:
        yield fake


def client(url: str | list[str], tmp_path: Path, **options: Any) -> Client:
    defaults: dict[str, Any] = {"buffer": tmp_path / "buffer.db", "batch_seconds": 0.01, "timeout_seconds": 60.0}
    return Client(url, key="k", topic="iot.readings", **{**defaults, **options})


def events(n: int, start: int = 0) -> list[dict[str, Any]]:
    return [{"sensor_id": "s", "value": i} for i in range(start, start + n)]


def test_events_arrive_in_order_with_sequence_numbers(gateway: FakeGateway, tmp_path: Path) -> None:
    with client(gateway.url, tmp_path, batch_events=7) as c:
        for e in events(20):
            c.send(e)
        assert c.flush(60)
        assert c.waiting == 0
        assert c.acknowledged == 20
    assert [e["value"] for e in gateway.accepted] == list(range(20))
    assert [e["sequence"] - gateway.accepted[0]["sequence"] for e in gateway.accepted] == list(range(20))


@pytest.mark.parametrize("failure", ["after", (503, {"type": "urn:fluvial:problem:unavailable"}, {})])
def test_gateway_that_may_have_stored_a_batch_is_asked_again(gateway: FakeGateway, tmp_path: Path, failure) -> None:
    with fake_gateway() as other:
        gateway.respond = other.respond = lambda number, _: failure if number < 2 else None
        with client([gateway.url, other.url], tmp_path) as c:
            c.send(*events(1))
            assert c.flush(60)
        assert sorted([gateway.requests, other.requests]) == [0, 3]


def test_gateway_that_stays_unavailable_is_left(gateway: FakeGateway, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sender.random, "randrange", lambda _: 0)
    gateway.respond = lambda *_: (503, {"type": "urn:fluvial:problem:unavailable"}, {})
    with fake_gateway() as other, client([gateway.url, other.url], tmp_path, timeout_seconds=0.5) as c:
        c.send(*events(1))
        assert c.flush(60)
        assert other.accepted


def test_batch_without_response_is_retried_with_same_idempotency_key(gateway: FakeGateway, tmp_path: Path) -> None:
    cuts = {
        0: "before",
        1: "after",
        2: (503, {"detail": "away"}, {}),
        3: (429, {"detail": "slow down"}, {"Retry-After": "0"}),
    }
    gateway.respond = lambda number, _: cuts.get(number)  # type: ignore[assignment,return-value]
    with client(gateway.url, tmp_path) as c:
        c.send(*events(5))
        assert c.flush(60)
    assert gateway.requests == 5
    assert len(set(gateway.names)) == 1
    assert [e["value"] for e in gateway.accepted] == [*range(5), *range(5)]
    assert len({e["sequence"] for e in gateway.accepted}) == 5


def test_new_events_do_not_change_a_retried_batch(gateway: FakeGateway, tmp_path: Path) -> None:
    sizes: list[int] = []

    def answer(number: int, batch: list[Any]) -> str | None:
        sizes.append(len(batch))
        if number == 0:
            c.send(*events(3, 5))
        return "after" if number == 0 else None

    gateway.respond = answer  # type: ignore[assignment]
    with client(gateway.url, tmp_path) as c:
        c.send(*events(5))
        assert c.flush(60)
    assert sizes == [5, 5, 3]
    assert gateway.names[0] == gateway.names[1]


def test_buffered_events_and_sequence_numbers_survive_a_restart(gateway: FakeGateway, tmp_path: Path) -> None:
    first = client(AWAY, tmp_path)
    first.send(*events(3))
    assert not first.flush(0.05)
    first.close()
    with client(gateway.url, tmp_path) as c:
        c.send(*events(2, 3))
        assert c.flush(60)
    with client(gateway.url, tmp_path) as c:
        c.send(*events(1, 5))
        assert c.flush(60)
    first_number = gateway.accepted[0]["sequence"]
    assert [(e["value"], e["sequence"]) for e in gateway.accepted] == [(i, first_number + i) for i in range(6)]


@pytest.mark.parametrize("accident", ["new file", "power failure"])
def test_numbers_are_never_used_again(gateway: FakeGateway, tmp_path: Path, accident: str) -> None:
    path = tmp_path / "own.db"

    def send_events() -> None:
        with client(gateway.url, tmp_path, buffer=path, durability="process") as c:
            c.send(*events(3))
            assert c.flush(60)

    send_events()
    flushed_content = path.read_bytes()
    for _ in range(3):
        send_events()
        path.write_bytes(flushed_content if accident == "power failure" else b"")
    assert len({e["sequence"] for e in gateway.accepted}) == 12


def test_killed_process_loses_no_event_that_send_accepted(gateway: FakeGateway, tmp_path: Path) -> None:
    code = """
        import sys, json
        from fluvial.client import Client
        c = Client(sys.argv[1], key="k", topic="iot.readings", buffer=sys.argv[2], batch_events=10, batch_seconds=0.0)
        for i in range(100_000):
            c.send({"sensor_id": "s", "value": i})
            print(i, flush=True)
"""
    for n in range(2):
        process = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(code), gateway.url, str(tmp_path / "buffer.db")],
            stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert process.stdout is not None
        taken = []
        with process.stdout:
            for line in process.stdout:
                taken.append(int(line))
                if len(taken) == 150 + 50 * n:
                    os.kill(process.pid, signal.SIGKILL)
        process.wait()
    with client(gateway.url, tmp_path) as c:
        assert c.flush(60)
    by_sequence = {e["sequence"]: e["value"] for e in gateway.accepted}
    in_order = [by_sequence[s] for s in sorted(by_sequence)]
    # Two processes, each from 0: every number that was printed has arrived, and at most one more of each.
    second = in_order.index(0, 1)
    assert in_order[:second] == list(range(second))
    assert in_order[second:] == list(range(len(in_order) - second))
    assert second in (150, 151) or second > 151  # lines that were still in the pipe
    assert len(in_order) - second >= len(taken)


def test_rejected_events_are_kept_with_reasons(gateway: FakeGateway, tmp_path: Path) -> None:
    gateway.respond = lambda number, batch: (  # type: ignore[assignment,return-value]
        200,
        {"accepted": len(batch) - 1, "rejected": [{"index": 1, "kind": "invalid", "reason": "value: missing"}]},
        {},
    )
    with client(gateway.url, tmp_path, batch_seconds=0.2) as c:
        c.send(*events(3))
        assert c.flush(60)
        assert [(w.number, reason) for w, reason in c.rejected()] == [
            (gateway.accepted[0]["sequence"] + 1, "value: missing")
        ]
        assert c.acknowledged == 2


def test_client_fails_over_to_next_gateway(gateway: FakeGateway, tmp_path: Path) -> None:
    with client([AWAY, gateway.url], tmp_path) as c:
        c.send(*events(10))
        assert c.flush(60)
    assert len(gateway.accepted) == 10


def test_no_event_is_lost_with_a_wrong_key(gateway: FakeGateway, tmp_path: Path) -> None:
    gateway.respond = lambda number, _: (401, {"detail": "wrong key"}, {}) if number < 3 else None  # type: ignore[assignment]
    with client(gateway.url, tmp_path) as c:
        c.send(*events(4))
        assert c.flush(60)
    assert len(gateway.accepted) == 4


@pytest.mark.parametrize("status", [408, 413])
def test_batch_that_is_too_large_or_slow_is_halved(status: int, gateway: FakeGateway, tmp_path: Path) -> None:
    gateway.respond = lambda number, batch: (status, {"detail": "too much"}, {}) if len(batch) > 3 else None  # type: ignore[assignment]
    with client(gateway.url, tmp_path, batch_seconds=0.1) as c:
        c.send(*events(20))
        assert c.flush(60)
    assert [e["value"] for e in gateway.accepted] == list(range(20))


def test_full_buffer_drops_and_counts_oldest_events(tmp_path: Path, gateway: FakeGateway) -> None:
    c = client(AWAY, tmp_path, most=10, when_full="drop-oldest")
    c.send(*events(25))
    assert (c.waiting, c.dropped) == (10, 15)
    c.close()
    with client(gateway.url, tmp_path) as c:
        assert c.flush(60)
        assert c.dropped == 15
    assert [e["value"] for e in gateway.accepted] == list(range(15, 25))


def test_full_buffer_rejects_events_or_blocks_sender(tmp_path: Path, gateway: FakeGateway) -> None:
    c = client(AWAY, tmp_path, most=4, when_full="refuse")
    c.send(*events(4))
    with pytest.raises(OutboxFullError, match="4 events wait"):
        c.send(*events(1))
    c.close()
    c = client(AWAY, tmp_path, most=8, when_full="refuse")
    with pytest.raises(OutboxFullError, match="no room for 6"):
        c.send(*events(6), position=6)
    assert (c.waiting, c.position) == (4, 0)  # all or nothing: the same call can be repeated
    c.close()
    with client(gateway.url, tmp_path, most=4) as c:
        c.send(*events(50))
        assert c.flush(60)
    assert len(gateway.accepted) == 54


def test_counters_are_available_after_close(gateway: FakeGateway, tmp_path: Path) -> None:
    gateway.respond = lambda number, _: (200, {"accepted": 1, "rejected": [{"index": 0, "reason": "odd"}]}, {})
    with client(gateway.url, tmp_path, batch_events=2, batch_seconds=60) as c:
        c.send(*events(2), position=2)
        assert c.flush(60)
    c.close()
    assert (c.acknowledged, c.refused, c.dropped, c.position, c.waiting) == (1, 1, 0, 2, 0)


def test_dropped_event_that_was_delivered_is_not_counted_as_dropped(gateway: FakeGateway, tmp_path: Path) -> None:
    in_flight, proceed = threading.Event(), threading.Event()

    def answer(number: int, batch: list[Any]) -> None:
        in_flight.set()
        assert proceed.wait(60)

    gateway.respond = answer
    with client(gateway.url, tmp_path, most=10, when_full="drop-oldest") as c:
        c.send(*events(5))
        assert in_flight.wait(60)
        c.send(*events(10, 5))
        assert (c.waiting, c.dropped) == (10, 5)
        proceed.set()
        assert c.flush(60)
        assert (c.acknowledged, c.dropped) == (15, 0)
    assert [e["value"] for e in gateway.accepted] == list(range(15))


def test_batch_size_in_bytes_is_limited(gateway: FakeGateway, tmp_path: Path) -> None:
    sizes: list[int] = []
    gateway.respond = lambda number, batch: sizes.append(len(batch))
    with client(gateway.url, tmp_path, batch_bytes=1_000, batch_seconds=0.2) as c:
        c.send(*[{"value": i, "text": "x" * (5_000 if i == 3 else 100)} for i in range(20)])
        assert c.flush(60)
    assert max(sizes) <= 8
    assert [e["value"] for e in gateway.accepted] == list(range(20))


def test_equal_batches_have_different_idempotency_keys(gateway: FakeGateway, tmp_path: Path) -> None:
    for buffer in ("a.db", "b.db"):
        with client(gateway.url, tmp_path, buffer=tmp_path / buffer, sequence_field=None) as c:
            for _ in range(2):
                c.send({"text": "the same"})
                assert c.flush(60)
    assert len(set(gateway.names)) == len(gateway.names) == 4


def test_position_is_stored_with_the_events(gateway: FakeGateway, tmp_path: Path) -> None:
    c = client(AWAY, tmp_path, most=4, when_full="drop-oldest")
    assert c.position == 0
    c.send(*events(3), position=3)
    c.send(position=7)
    c.close()
    with client(gateway.url, tmp_path) as c:
        assert c.position == 7
        assert c.flush(60)
    assert len(gateway.accepted) == 3


def test_write_error_is_raised_and_sending_continues_afterwards(gateway: FakeGateway, tmp_path: Path) -> None:
    c = client(gateway.url, tmp_path)
    c.send(*events(2))
    assert c.flush(60)
    database = c._outbox._store
    with c._outbox._changed:
        database.execute(f"PRAGMA max_page_count = {database.execute('PRAGMA page_count').fetchone()[0]}")
    with pytest.raises(OutboxError, match="full"):
        c.send({"text": "x" * 100_000})
    with c._outbox._changed:
        database.execute("PRAGMA max_page_count = 1000000")
    c.send(*events(2, 2))
    assert c.flush(60)
    c.close()
    assert [e["value"] for e in gateway.accepted] == list(range(4))


def test_unexpected_response_does_not_stop_sending(gateway: FakeGateway, tmp_path: Path) -> None:
    odd: list[Any] = [
        (200, {"accepted": "two", "rejected": 7}, {}),
        (200, [], {}),
        (418, {"detail": []}, {"Retry-After": "-"}),
    ]
    gateway.respond = lambda number, _: odd[number] if number < len(odd) and isinstance(odd[number][1], dict) else None
    with client(gateway.url, tmp_path) as c:
        c.send(*events(2))
        assert c.flush(60)


@pytest.mark.parametrize("url", ["", "gateway:8070", "ftp://x", "http://", "http://gateway:80a"])
def test_gateway_must_be_a_url(url: str, tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="not the URL of a gateway"):
        client(url, tmp_path)


def test_buffer_can_only_be_opened_by_one_process(tmp_path: Path) -> None:
    c = client(AWAY, tmp_path)
    c.send(*events(1))
    with pytest.raises(OutboxError, match="another process uses it"):
        client(AWAY, tmp_path)
    c.close()


def test_missing_directory_of_buffer_is_reported(tmp_path: Path) -> None:
    with pytest.raises(OutboxError, match="check that the directory exists"):
        client(AWAY, tmp_path / "none")


def test_file_that_is_not_a_buffer_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "buffer.db").write_bytes(b"something else" * 1000)
    with pytest.raises(OutboxError, match="move it away"):
        client(AWAY, tmp_path)


def test_event_that_is_not_json_is_rejected_and_nothing_is_stored(tmp_path: Path) -> None:
    c = client(AWAY, tmp_path)
    with pytest.raises(ValueError, match="not JSON compliant"):
        c.send({"value": 1.0}, {"value": float("nan")})
    assert c.waiting == 0
    c.close()


async def test_async_client_delivers_events(gateway: FakeGateway, tmp_path: Path) -> None:
    async with AsyncClient(gateway.url, key="k", topic="t", buffer=tmp_path / "b.db", batch_seconds=0.01) as c:
        await c.send(*events(5))
        assert await c.flush(60)
    assert len(gateway.accepted) == 5


async def test_async_client_keeps_the_order_of_calls(gateway: FakeGateway, tmp_path: Path) -> None:
    async with AsyncClient(gateway.url, key="k", topic="t", buffer=tmp_path / "b.db", batch_seconds=0.01) as c:
        await asyncio.gather(*(c.send(e) for e in events(100)))
        assert await c.flush(60)
        assert c.client.acknowledged == 100
    assert [e["value"] for e in gateway.accepted] == list(range(100))
