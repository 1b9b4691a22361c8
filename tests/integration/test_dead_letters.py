"""`fluvial dead-letters` with a real Kafka: dead letters are listed, shown, redriven exactly once, and discarded."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.cli import main
from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.settings import KafkaSettings
from support.deployment import Deployment, isolated_pipeline, reading, reading_schema
from support.messages import read_to_end
from support.waiting import until

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

MINUTE = 60_000
BASE = 1_700_000_000_000 // MINUTE * MINUTE
UNREGISTERED_SCHEMA = 4_000  # a schema id that is not registered yet
Run = Callable[..., str]


@pytest.fixture
def isolated(kafka: KafkaSettings, tmp_path: Path) -> Iterator[Deployment]:
    with isolated_pipeline(kafka, tmp_path) as isolated:
        yield isolated


@pytest.fixture
def fluvial(isolated: Deployment, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a ``fluvial dead-letters`` command and check its exit code, 0 by default."""
    for name in [n for n in os.environ if n.startswith("FLUVIAL_")]:
        monkeypatch.delenv(name)
    for name, value in isolated.environment.items():
        monkeypatch.setenv(name, value)

    def run(*arguments: str, code: int = 0) -> str:
        capsys.readouterr()
        with pytest.raises(SystemExit) as e:
            main(["dead-letters", *arguments])
        captured = capsys.readouterr()
        assert e.value.code == code, captured
        return captured.out + captured.err

    return run


def listed(fluvial: Run, isolated: Deployment, *arguments: str) -> list[dict]:
    out = fluvial("list", isolated.topic, "--format", "json", *arguments)
    return [json.loads(line) for line in out.splitlines()]


def records_in_topic(isolated: Deployment) -> list:
    """Leave out the marks with which the worker refreshes its view."""
    return [
        message for message in read_to_end(isolated.settings.kafka, isolated.topic, 1) if message.value() is not None
    ]


def outcomes(line: LedgerLine) -> tuple[int, ...]:
    return line.records - line.marks, line.aggregated, line.duplicates, line.dead_lettered


def test_redrive_sends_corrected_records_once_and_skips_others(isolated: Deployment, fluvial: Run) -> None:
    good = [ProducerRecord(b"a", reading("a", BASE + i, 1.0, i)) for i in range(3)]
    unknown = [
        ProducerRecord(b"a", reading("a", BASE + i, 2.0, i, UNREGISTERED_SCHEMA), (("gateway", b"g1"), ("empty", None)))
        for i in (10, 11)
    ]
    undecodable = ProducerRecord(None, b"garbage")
    isolated.publish([good[0], unknown[0], good[1], undecodable, unknown[1], good[2]])
    assert outcomes(isolated.process()) == (6, 3, 0, 3)

    assert [(d["offset"], d["state"], d["stage"], d["error_type"]) for d in listed(fluvial, isolated)] == [
        (1, "open", "decode", "UnknownSchema"),
        (3, "open", "decode", "BadMagic"),
        (4, "open", "decode", "UnknownSchema"),
    ]
    assert [d["offset"] for d in listed(fluvial, isolated, "--error", "badmagic")] == [3]
    assert [d["offset"] for d in listed(fluvial, isolated, "--at", "0:4", "--stage", "decode")] == [4]
    assert listed(fluvial, isolated, "--to", "-1h") == []
    shown = fluvial("show", isolated.topic, "0:1")
    assert "would fail again: decode, UnknownSchema: unknown schema id 4000" in shown
    assert "header gateway  g1" in shown

    # The cause is not corrected yet, so nothing is sent.
    output = fluvial("redrive", isolated.topic, "--yes", code=1)
    assert "3 open dead letters: 0 can be sent again." in output
    isolated.registry.add(UNREGISTERED_SCHEMA, reading_schema())
    before = records_in_topic(isolated)
    assert "2 can be sent again" in fluvial("redrive", isolated.topic, "--dry-run")
    assert len(records_in_topic(isolated)) == len(before)
    output = fluvial("redrive", isolated.topic, "--yes", code=1)
    assert "2 records sent again." in output
    assert "skipped: 1 would fail again: decode, BadMagic" in output

    # Kafka confirms a transaction shortly before readers see it.
    until(lambda: len(records_in_topic(isolated)) == 8, 60)
    sent = records_in_topic(isolated)[6:]
    assert [(m.key(), m.value(), m.headers()[:2]) for m in sent] == [
        (u.key, u.value, [("gateway", b"g1"), ("empty", None)]) for u in unknown
    ]
    provenance = dict(sent[0].headers()[2:])
    assert provenance["fluvial-redriven-from"] == f"{isolated.topic}[0]@1".encode()
    assert provenance["fluvial-redriven-times"] == b"1"
    assert int(provenance["fluvial-redriven-timestamp"]) == before[1].timestamp()[1]
    assert outcomes(isolated.process()) == (8, 5, 0, 3)

    # A repeated redrive skips the records that were sent.
    assert "1 open dead letter: 0 can be sent" in fluvial("redrive", isolated.topic, "--yes", code=1)
    assert len(records_in_topic(isolated)) == len(before) + 2
    assert [d["offset"] for d in listed(fluvial, isolated, "--state", "redriven")] == [1, 4]

    # With --unchecked a bad record is sent once, and skipped after it has failed again.
    assert "1 record sent again." in fluvial("redrive", isolated.topic, "--yes", "--unchecked")
    assert outcomes(isolated.process()) == (9, 5, 0, 4)
    (dead,) = listed(fluvial, isolated)
    assert (dead["state"], dead["redriven_times"], dead["origin"]) == ("failed again", 1, f"{isolated.topic}[0]@3")
    assert "skipped: 1 failed again after a redrive" in fluvial(
        "redrive", isolated.topic, "--yes", "--unchecked", code=1
    )
    fluvial("discard", isolated.topic, "--reason", "no device sends that", "--yes")
    assert listed(fluvial, isolated) == []
    assert "no device sends that" in fluvial("show", isolated.topic, f"0:{dead['offset']}")


def test_record_rejected_twice_is_one_dead_letter(isolated: Deployment, fluvial: Run) -> None:
    isolated.publish([ProducerRecord(b"a", b"garbage")])
    for _ in range(2):
        isolated.publish_dead_letters("NotFramed")
    isolated.publish([ProducerRecord(b"a", b"something else")], f"{isolated.topic}.dead-letter")
    output = fluvial("list", isolated.topic)
    assert "Not counted: 1 repeated dead letters" in output
    assert "1 record in the dead-letter topics cannot be decoded" in output
    assert "1 record sent again." in fluvial("redrive", isolated.topic, "--yes", "--unchecked")
    assert len(records_in_topic(isolated)) == 2


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.trial
def test_redrive_killed_around_its_commit_sends_everything_once(
    isolated: Deployment, fluvial: Run, moment: str
) -> None:
    bad = [ProducerRecord(b"a", reading("a", BASE + i, 2.0, i, UNREGISTERED_SCHEMA)) for i in range(1200)]
    isolated.publish(bad)
    isolated.publish_dead_letters("UnknownSchema")
    isolated.registry.add(UNREGISTERED_SCHEMA, reading_schema())
    arguments = ["dead-letters", "redrive", isolated.topic, "--yes", "--unchecked"]
    killed = subprocess.run(
        [sys.executable, "-m", "fluvial", *arguments],
        env={**os.environ, **isolated.environment, "FLUVIAL_FAILPOINTS": f"dead-letters.{moment}-commit=kill@2"},
        capture_output=True,
        timeout=300,
    )
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    # The next run aborts the open transaction, so it does not wait for its timeout.
    output = fluvial(*arguments[1:])
    assert f"{700 if moment == 'before' else 200:,} records sent again." in output
    values = [m.value() for m in records_in_topic(isolated)]
    assert values == [b.value for b in bad] * 2
    assert "Nothing to redrive" in fluvial(*arguments[1:])
