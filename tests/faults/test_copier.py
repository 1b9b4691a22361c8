"""Each record of an external topic is copied exactly once, although copiers are killed and one returns as a zombie."""

import asyncio
import itertools
import random
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import IsolationLevel, TopicPartition
from confluent_kafka.admin import OffsetSpec

from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.base.transport.election import Election
from fluvial.producers.external import copier
from fluvial.producers.external.positions import read_position
from fluvial.services.external import open_copiers
from fluvial.settings import Settings
from fluvial.stream_apps.plan.copy_names import position_topic
from fluvial.stream_apps.plan.graph import DEAD_LETTER
from support.commands import Commands, environment
from support.external import NOON
from support.other_systems import CopyDeployment, SourceTopic, copy_deployment, source_topic
from support.trials.report import SEED
from support.waiting import until

pytestmark = [pytest.mark.faults, pytest.mark.integration]


@contextmanager
def steady_traffic(source: SourceTopic, ids: list[str], invalid: list[bytes]) -> Iterator[None]:
    """Publish valid and invalid records during a block, and list them."""
    stop, rng = threading.Event(), random.Random(SEED)

    def publish() -> None:
        producer = source.producer()
        for number in itertools.takewhile(lambda _: not stop.wait(0.005), itertools.count()):
            if rng.random() < 0.05:
                invalid.append(value := b"invalid %d" % number)
            else:
                ids.append(str(number))
                value = f'{{"id": {number}, "event_time": "{NOON}"}}'.encode()
            producer.produce(source.name, value, partition=rng.randrange(3))
        producer.flush(60)

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def is_copied(source: SourceTopic, deployment: CopyDeployment) -> bool:
    position = asyncio.run(read_position(deployment.settings.kafka, deployment.topic))
    return position is not None and position.offsets == dict(enumerate(source.ends()))


def copied(deployment: CopyDeployment) -> tuple[list[str], list[bytes]]:
    """Return the ids of the events and the payloads of the dead letters, sorted."""
    letters = [read_datum(m.value(), load_schema(DEAD_LETTER)) for m in deployment.messages(".source.dead-letter")]
    return deployment.ids(), sorted(letter["payload"] for letter in letters)


@pytest.mark.trial
def test_kills_and_a_zombie_neither_lose_nor_repeat_records(cluster_settings: Settings, tmp_path: Path) -> None:
    ids: list[str] = []
    invalid: list[bytes] = []
    with (
        source_topic(cluster_settings.kafka, 3) as source,
        copy_deployment(cluster_settings, tmp_path, f"External({source.name!r})") as deployment,
    ):
        commands = Commands(environment(deployment.settings), tmp_path)
        zombie_log = tmp_path / "fluvial-copier-3.log"
        place = TopicPartition(position_topic(deployment.topic), 0)

        def positions_end(isolation: IsolationLevel) -> int:
            answer = source.admin.list_offsets({place: OffsetSpec.latest()}, isolation_level=isolation)
            return int(answer[place].result(60).offset)

        def start_copier(failpoint: str = "") -> AbstractContextManager["subprocess.Popen[bytes]"]:
            return commands.started("copier", **{failpoints.VARIABLE: failpoint})

        def has_new_open_transaction() -> bool:
            end = positions_end(IsolationLevel.READ_UNCOMMITTED)
            return end > max(before, positions_end(IsolationLevel.READ_COMMITTED))

        with ExitStack() as running:
            with steady_traffic(source, ids, invalid):
                with (
                    start_copier("copier.before-commit=kill@3") as first,
                    start_copier("copier.after-commit=kill@3") as second,
                ):
                    assert (first.wait(300), second.wait(300)) == (-signal.SIGKILL, -signal.SIGKILL)
                before = positions_end(IsolationLevel.READ_UNCOMMITTED)
                zombie = running.enter_context(start_copier("copier.before-commit=pause:5"))
                until(has_new_open_transaction, 300)
                zombie.send_signal(signal.SIGSTOP)
                running.enter_context(start_copier())
                until(lambda: positions_end(IsolationLevel.READ_COMMITTED) > before + 6, 300, "a successor commits")
                log_size = zombie_log.stat().st_size
                zombie.send_signal(signal.SIGCONT)
                until(lambda: zombie_log.stat().st_size > log_size, 120, "the zombie notices the successor")
            until(lambda: is_copied(source, deployment), 120, "everything is copied")
            zombie.terminate()
            assert zombie.wait(60) == 0
        assert copied(deployment) == (sorted(ids), sorted(invalid)), f"seed {SEED}"


@pytest.mark.trial
async def test_two_copiers_that_are_both_active_fence_each_other(
    cluster_settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    groups = itertools.count()
    monkeypatch.setattr(
        copier, "Election", lambda kafka, group, *others: Election(kafka, f"{group}{next(groups)}", *others)
    )
    monkeypatch.setattr(copier, "RETRY_SECONDS", 0.3)
    monkeypatch.setattr(copier, "MAX_FAILED_TRANSACTIONS", 1_000)
    ids: list[str] = []
    invalid: list[bytes] = []
    with (
        source_topic(cluster_settings.kafka, 3) as source,
        copy_deployment(cluster_settings, tmp_path, f"External({source.name!r})") as deployment,
    ):
        settings, catalog = deployment.settings, deployment.catalog
        async with open_copiers(settings, catalog) as first:
            tasks = [asyncio.create_task(first.run())]
            with steady_traffic(source, ids, invalid):
                async with open_copiers(settings, catalog) as second:
                    tasks.append(asyncio.create_task(second.run()))
                    await asyncio.to_thread(until, lambda: caplog.text.count("from its last transaction") >= 5, 120)
                    tasks[1].cancel()
            await asyncio.to_thread(until, lambda: is_copied(source, deployment), 120)
            tasks[0].cancel()
        assert copied(deployment) == (sorted(ids), sorted(invalid)), f"seed {SEED}"
