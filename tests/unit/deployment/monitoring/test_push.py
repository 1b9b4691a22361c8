"""`fluvial push`: a line is stored on disk as soon as it is read, and no line is sent twice."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.gateway import FakeGateway, fake_gateway
from support.programs import FLUVIAL
from support.unreachable import closed_port
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def gateway() -> Iterator[FakeGateway]:
    with fake_gateway() as fake:
        yield fake


def push(url: str, folder: Path, *more: str) -> "subprocess.Popen[bytes]":
    environment = {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {"FLUVIAL_KEY": "k"}
    return subprocess.Popen(
        [FLUVIAL, "push", "iot.readings", "--gateway", url, *more], cwd=folder, env=environment,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip


def lines(n: int, start: int = 0) -> bytes:
    return b"".join(json.dumps({"sensor_id": "s", "value": i}).encode() + b"\n" for i in range(start, start + n))


@pytest.mark.extended
def test_slow_input_is_sent_line_by_line_and_survives_a_kill(gateway: FakeGateway, tmp_path: Path) -> None:
    process = push(gateway.url, tmp_path)
    assert process.stdin is not None
    process.stdin.write(lines(3) + b'{"half": ')
    process.stdin.flush()
    until(lambda: len(gateway.accepted) == 3, 120)
    process.send_signal(signal.SIGKILL)
    process.communicate()
    _, output = push(gateway.url, tmp_path, "--again").communicate(
        lines(5) + b'rubbish\n[]\n{"value": NaN}', timeout=300
    )
    # If the kill came before the first response was recorded, that batch is repeated with the same numbers.
    again = len(gateway.accepted) - 3
    assert again in (2, 5)
    numbered_values = dict.fromkeys((e["sequence"], e["value"]) for e in gateway.accepted)
    assert list(numbered_values) == [(gateway.accepted[0]["sequence"] + i, i) for i in range(5)]
    assert b"3 lines skipped" in output
    assert b"line 6: not sent" in output
    assert b"line 7: not sent: not an object" in output
    assert b"line 8: not sent" in output
    assert b"%d acknowledged, 0 rejected, 0 waiting" % again in output


def test_events_of_undeclared_topic_are_sent_unchanged(gateway: FakeGateway, tmp_path: Path) -> None:
    environment = {**os.environ, "FLUVIAL_KEY": "k"}
    command = [FLUVIAL, "push", "shop.orders", "--gateway", gateway.url]
    subprocess.run(command, input=b'{"order": 1}', cwd=tmp_path, env=environment, check=True, timeout=300)
    assert gateway.accepted == [{"order": 1}]


@pytest.mark.extended
def test_unfinished_last_line_is_sent_when_complete(gateway: FakeGateway, tmp_path: Path) -> None:
    _, output = push(gateway.url, tmp_path).communicate(lines(3)[:-5], timeout=300)
    assert b"line 3: not sent" in output
    _, output = push(gateway.url, tmp_path, "--again").communicate(lines(4), timeout=300)
    assert b"2 lines skipped" in output
    assert [e["value"] for e in gateway.accepted] == list(range(4))


def test_unsent_events_are_kept_and_exit_code_is_1(gateway: FakeGateway, tmp_path: Path) -> None:
    with closed_port() as port:
        unreachable = push(f"http://127.0.0.1:{port}", tmp_path, "--wait", "0.1")
        _, output = unreachable.communicate(lines(4), timeout=300)
    assert unreachable.returncode == 1
    assert b"4 waiting" in output
    again = push(gateway.url, tmp_path)
    again.communicate(b"", timeout=300)
    assert again.returncode == 0
    assert [e["value"] for e in gateway.accepted] == list(range(4))


def test_push_prints_what_it_is_waiting_for(tmp_path: Path) -> None:
    with closed_port() as port, push(f"http://127.0.0.1:{port}", tmp_path) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(lines(4))
        process.stdin.close()
        output = [process.stderr.readline() for _ in range(3)]
        process.kill()
    assert b"Connection refused" in output[0]
    assert f"the gateway at http://127.0.0.1:{port} accepts 4 events".encode() in output[1]
    assert b"`fluvial gateway` starts one" in output[2]


@pytest.mark.extended
def test_values_that_json_cannot_represent_reject_only_their_line(gateway: FakeGateway, tmp_path: Path) -> None:
    odd = [b'{"value": 1e999}', b'{"value": "\\ud800"}']
    process = push(gateway.url, tmp_path)
    _, output = process.communicate(lines(3) + odd[0] + b"\n" + lines(2, 3) + odd[1], timeout=300)
    assert process.returncode == 1
    assert b"line 4: not sent: " in output
    assert b"line 7: not sent: " in output
    assert [e["value"] for e in gateway.accepted] == list(range(5))
    assert b"7 lines skipped" in push(gateway.url, tmp_path, "--again").communicate(
        lines(3) + odd[0] + b"\n" + lines(2, 3) + odd[1], timeout=300
    )[1]  # fmt: skip
