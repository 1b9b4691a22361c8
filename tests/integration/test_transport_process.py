"""Worker processes: the effects of signals and failures, and their exit status."""

import re
import signal
from itertools import pairwise
from pathlib import Path

import pytest

from fluvial.settings import KafkaSettings
from support.batch_worker import exit_status, log_of, worker
from support.transport import committed, eventually, fresh_topic, group_id, produce

pytestmark = pytest.mark.integration


def generation(file: Path) -> int:
    """Return the last group generation that a worker joined, or 0."""
    return max((int(number) for number in re.findall(r"\(generation (\d+)\)", log_of(file))), default=0)


def finished_batches(file: Path) -> list[tuple[int, int]]:
    """Return the offset ranges of the finished batches."""
    text = file.read_text() if file.exists() else ""
    return [(int(a), int(b)) for a, b in (line.split() for line in text.splitlines())]


def produce_batches(kafka: KafkaSettings, name: str) -> None:
    """Produce 40 record batches of about 1 kB."""
    for _ in range(40):
        produce(kafka, name, [b"x" * 100] * 10)


@pytest.mark.extended
async def test_sigterm_finishes_and_commits_the_current_batch(kafka: KafkaSettings, tmp_path: Path) -> None:
    with fresh_topic(kafka) as name:
        produce_batches(kafka, name)
        group, file = group_id(), tmp_path / "finished"
        with worker(kafka, name, group, file, "work") as first:
            await eventually(lambda: len(finished_batches(file)) >= 2)
            first.send_signal(signal.SIGTERM)
            assert await exit_status(first) == 0
        assert committed(kafka, group, name) == [finished_batches(file)[-1][1]]
        with worker(kafka, name, group, file, "work") as second:
            await eventually(lambda: finished_batches(file)[-1][1] == 400)
            second.send_signal(signal.SIGTERM)
            assert await exit_status(second) == 0
        done = finished_batches(file)
        assert done[0][0] == 0
        assert all(a[1] == b[0] for a, b in pairwise(done))


async def test_failed_agent_stops_the_process_without_acknowledgement(kafka: KafkaSettings, tmp_path: Path) -> None:
    with fresh_topic(kafka) as name:
        produce_batches(kafka, name)
        group, file = group_id(), tmp_path / "finished"
        with worker(kafka, name, group, file, "fail") as process:
            assert await exit_status(process) == 1
        assert "Stopping without acknowledging anything more: a bad day" in log_of(file)
        assert committed(kafka, group, name)[0] in (-1001, 0)


@pytest.mark.extended
async def test_uncommitted_records_are_read_again_after_a_kill(kafka: KafkaSettings, tmp_path: Path) -> None:
    with fresh_topic(kafka) as name:
        produce_batches(kafka, name)
        group, file = group_id(), tmp_path / "finished"
        with worker(kafka, name, group, file, "work") as first:
            await eventually(lambda: len(finished_batches(file)) >= 2)
            first.kill()
        before = len(finished_batches(file))
        with worker(kafka, name, group, file, "work"):
            # The killed worker's session has to expire first.
            await eventually(lambda: finished_batches(file)[-1][1] == 400)
        repeated = finished_batches(file)[before:]
        assert repeated[0][0] == 0
        assert all(a[1] == b[0] for a, b in pairwise(repeated))


@pytest.mark.trial
async def test_worker_suspended_beyond_its_session_rejoins_the_group(kafka: KafkaSettings, tmp_path: Path) -> None:
    with fresh_topic(kafka, partitions=2) as name:
        produce_batches(kafka, name)
        group, files = group_id(), [tmp_path / "first", tmp_path / "second"]
        with (
            worker(kafka, name, group, files[0], "work") as first,
            worker(kafka, name, group, files[1], "work") as second,
        ):
            await eventually(lambda: 0 < generation(files[0]) == generation(files[1]))
            shared_generation = generation(files[0])
            first.send_signal(signal.SIGSTOP)
            # The other worker gets both partitions after the session has expired.
            await eventually(lambda: generation(files[1]) > shared_generation)
            first.send_signal(signal.SIGCONT)
            await eventually(lambda: generation(files[0]) == generation(files[1]) > shared_generation)
            produce_batches(kafka, name)  # earlier records may have been finished before the first worker was suspended
            await eventually(lambda: 800 in [end for file in files for _, end in finished_batches(file)])
            for process in (first, second):
                process.send_signal(signal.SIGTERM)
            assert [await exit_status(first), await exit_status(second)] == [0, 0]
        assert committed(kafka, group, name, 2)[0] == 800
