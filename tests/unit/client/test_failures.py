"""The client under unusual faults: a full disk, an unresponsive gateway, a rejected topic, responses of a proxy."""

import asyncio
import logging
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fluvial.client import AsyncClient, Client, clients, sender
from support.gateway import FakeGateway, fake_gateway
from support.waiting import until

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[2]
PROBLEM = "urn:fluvial:problem:invalid"


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "FIRST_DELAY_SECONDS", 0.005)
    monkeypatch.setattr(sender, "MAX_DELAY_SECONDS", 0.05)


@pytest.fixture
def gateway() -> Iterator[FakeGateway]:
    with fake_gateway() as fake:
        yield fake


def client(url: str, tmp_path: Path, **options: Any) -> Client:
    return Client(url, key="k", buffer=tmp_path / "buffer.db", **{"topic": "good", "batch_seconds": 0.01, **options})


def small_disk(folder: Path, code: str) -> str:
    """Run a program in ``folder``, which is mounted as a disk of 16 MB; return its output."""
    folder.mkdir()
    mount = f'mount -t tmpfs -o size=16m tmpfs "{folder}" && cd "{folder}" &&'
    if subprocess.run(["unshare", "-rm", "sh", "-c", f"{mount} true"], capture_output=True, check=False).returncode:
        pytest.skip("needs permission to mount a file system")
    script = folder.with_suffix(".py")
    script.write_text(f"import sys\nsys.path.insert(0, {str(TESTS)!r})\n{textwrap.dedent(code)}")
    ran = subprocess.run(
        ["unshare", "-rm", "sh", "-c", f'{mount} exec "{sys.executable}" "{script}"'],
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_events_of_a_full_disk_are_delivered_and_free_the_space(tmp_path: Path) -> None:
    code = """
        from fluvial.client import Client, OutboxError
        from support.gateway import fake_gateway

        def client(url):
            return Client(url, key="k", topic="t", buffer="b.db", batch_seconds=0.01, timeout_seconds=30)

        away, sent = client("http://127.0.0.1:9"), 0
        try:
            while True:
                away.send(*[{"value": sent + i, "text": "x" * 1000} for i in range(100)])
                sent += 100
        except OutboxError as e:
            assert "full" in e.message, e
        away.close()
        with fake_gateway() as gateway, client(gateway.url) as c:
            assert c.waiting == sent > 1000
            assert c.flush(60), c.last_problem
            c.send({"value": sent})
            assert c.flush(60)
            assert [e["value"] for e in gateway.accepted] == list(range(sent + 1))
        print("done")
"""
    assert small_disk(tmp_path / "disk", code) == "done\n"


def test_close_does_not_wait_for_an_unresponsive_gateway(gateway: FakeGateway, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        c = client(f"http://127.0.0.1:{deaf.getsockname()[1]}", tmp_path, timeout_seconds=86_400.0)
        c.send({"value": 1})
        deaf.settimeout(30)
        connection, _ = deaf.accept()
        assert not c.flush(0.01)
        c.close()
        with client(gateway.url, tmp_path) as c:
            assert c.flush(60)
        connection.close()
    assert [e["value"] for e in gateway.accepted] == [1]


def test_response_after_close_is_ignored(
    gateway: FakeGateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(clients, "CLOSING_SECONDS", 0.0)
    in_flight, proceed = threading.Event(), threading.Event()

    def answer(number: int, batch: list[Any]) -> None:
        in_flight.set()
        assert proceed.wait(60)

    gateway.respond = answer
    c = client(gateway.url, tmp_path)
    c.send({"value": 1})
    assert in_flight.wait(60)
    c.close()
    proceed.set()
    c._thread.join(60)
    assert (c.waiting, c.acknowledged) == (1, 0)
    assert not [r for r in caplog.records if r.levelno >= logging.ERROR]


async def test_cancelled_async_client_releases_its_buffer(gateway: FakeGateway, tmp_path: Path) -> None:
    buffer, sent = tmp_path / "buffer.db", asyncio.Event()

    async def send() -> None:
        async with AsyncClient("http://127.0.0.1:9", key="k", topic="good", buffer=buffer) as c:
            await c.send({"value": 1})
            sent.set()

    ending = asyncio.create_task(send())
    await sent.wait()
    ending.cancel()
    await asyncio.wait({ending})
    assert ending.cancelled()
    async with AsyncClient(gateway.url, key="k", topic="good", buffer=buffer) as c:
        assert await c.flush(60)


@pytest.mark.parametrize("status", [403, 404])
def test_rejected_topic_does_not_block_other_topics(status: int, gateway: FakeGateway, tmp_path: Path) -> None:
    wrong = [True]
    gateway.respond = lambda number, batch: (status, {}, {}) if wrong[0] and "wrong" in batch[0] else None  # type: ignore[assignment]
    with client(gateway.url, tmp_path) as c:
        c.send({"wrong": 1}, topic="a")
        c.send({"wrong": 2}, topic="b")
        c.send({"value": 3})
        until(lambda: c.waiting == 2, 120)
        wrong[0] = False
        assert c.flush(60)
    assert sorted(e.get("wrong", 0) for e in gateway.accepted) == [0, 1, 2]


def test_events_survive_a_bad_request_response_of_a_proxy(gateway: FakeGateway, tmp_path: Path) -> None:
    gateway.respond = lambda number, _: (400, {"title": "HTTP sent to an HTTPS port"}, {}) if number < 3 else None
    with client(gateway.url, tmp_path) as c:
        c.send({"value": 1}, {"value": 2})
        assert c.flush(60)
        assert c.refused == 0
    assert len(gateway.accepted) == 2


def test_only_the_event_that_makes_a_batch_invalid_is_rejected(gateway: FakeGateway, tmp_path: Path) -> None:
    gateway.respond = lambda number, batch: (
        (400, {"type": PROBLEM, "detail": "odd"}, {}) if any(e["value"] == 5 for e in batch) else None
    )
    with client(gateway.url, tmp_path, batch_seconds=0.2) as c:
        c.send(*({"value": i} for i in range(20)))
        assert c.flush(60)
        assert [(w.number, reason) for w, reason in c.rejected()] == [(gateway.accepted[0]["sequence"] + 5, "odd")]
    assert [e["value"] for e in gateway.accepted] == [i for i in range(20) if i != 5]


def test_idle_connection_that_the_gateway_closed_is_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    body = b'{"accepted": 1, "rejected": []}'
    server = socket.create_server(("127.0.0.1", 0))
    with server, client(f"http://127.0.0.1:{server.getsockname()[1]}", tmp_path) as c:
        for n in range(3):
            c.send({"value": n})
            connection, _ = server.accept()
            with connection:
                while not connection.recv(100_000).endswith(b"}"):
                    pass
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
                assert c.flush(60)
    assert not caplog.records


def test_response_to_an_unread_body_is_used(tmp_path: Path) -> None:
    server = socket.create_server(("127.0.0.1", 0))
    with server, client(f"http://127.0.0.1:{server.getsockname()[1]}", tmp_path) as c:
        c.send({"text": "x" * 10_000_000})
        connection, _ = server.accept()
        with connection:
            connection.recv(1000)
            connection.sendall(b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n")
        assert c.flush(10), c.last_problem
        assert c.refused == 1


def test_proxy_of_the_environment_is_used(
    gateway: FakeGateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", gateway.url)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    for n, url in enumerate(("http://gateway.example:8070", gateway.url)):
        with client(url, tmp_path) as c:
            c.send({"value": n})
            assert c.flush(60), c.last_problem
    assert len(gateway.accepted) == 2
