"""A worker process for transport tests: ``python batch_worker.py BROKERS TOPIC GROUP FILE MODE``.

It appends ``first_offset next_offset`` to FILE for every processed batch. MODE ``work`` takes 0.2 s per batch, ``fail``
raises an exception on the second batch.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import faust

from fluvial.base.transport.app import BatchTopic, batch_app
from fluvial.settings import KafkaSettings


def main(brokers: str, topic: str, group: str, file: str, mode: str) -> None:
    """Run the worker until a signal or an exception stops it."""
    kafka = KafkaSettings(brokers=brokers)
    app = batch_app(group, kafka, topics=[BatchTopic(topic)], instance_id="auto", fetch_bytes=5_000, buffered_batches=2)
    app.conf.broker_session_timeout = 6.0
    app.conf.broker_heartbeat_interval = 1.0
    app.conf.broker_commit_interval = 3600.0  # commit offsets only when the worker drains
    received = 0

    @app.agent(app.batch_topic(topic))
    async def work(stream):
        nonlocal received
        async for batch in stream:
            received += 1
            if mode == "fail" and received == 2:
                raise ValueError("a bad day")
            await asyncio.sleep(0.2)
            await asyncio.to_thread(batch.columns)
            append(Path(file), f"{batch.first_offset} {batch.next_offset}\n")

    faust.Worker(app, loglevel="INFO").execute_from_commandline()


@contextmanager
def worker(kafka: KafkaSettings, topic: str, group: str, file: Path, mode: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker process and kill it when the block ends. Its output goes to FILE.log."""
    command = [sys.executable, __file__, kafka.brokers, topic, group, str(file), mode]
    with Path(f"{file}.log").open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


async def exit_status(process: subprocess.Popen[bytes]) -> int:
    """Wait until the process exits by itself, and return its exit status."""
    return await asyncio.to_thread(process.wait, 120)


def log_of(file: Path) -> str:
    """Return the output of all workers that used ``file``."""
    return Path(f"{file}.log").read_text()


def append(file: Path, text: str) -> None:
    with file.open("a") as out:
        out.write(text)


if __name__ == "__main__":
    main(*sys.argv[1:])
