"""`fluvial feed` with a real Kafka: it resumes where it stopped, and replaces authors with pseudonyms."""

import asyncio
import json
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from fluvial.deployment.provision.deployment import provision
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.feed_servers import FeedFault, jetstream_server, recorded_commits
from support.logged_sensors import read_events
from support.transport import ends
from support.waiting import until

pytestmark = pytest.mark.integration


def test_feed_resumes_after_the_last_acknowledged_line(cluster_settings: Settings, tmp_path: Path) -> None:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    name, path = f"feed-{uuid.uuid4().hex[:8]}", tmp_path / "posts.ndjson"

    def add(first: int, n: int) -> None:
        with path.open("a") as file:
            for i in range(first, first + n):
                post = {
                    "post_id": f"{name}-{i}",
                    "author_id": f"{name}-alice",
                    "network": "test",
                    "text": f"#hello {i}",
                }
                file.write(json.dumps({**post, "event_time": time.time_ns() // 1_000_000}) + "\n")

    def feed(code: int = 0) -> str:
        commands = Commands(environment(s), tmp_path)
        return commands.run("feed", "ndjson", "--file", str(path), "--name", name, code=code).out

    before = sum(ends(s.kafka, "social.posts", s.kafka.partitions))
    add(0, 700)
    assert feed().startswith("700 posts and 0 deletions acknowledged; 0 rejected")
    assert feed().startswith("0 posts")
    add(700, 5)
    assert feed().startswith("5 posts")
    assert sum(ends(s.kafka, "social.posts", s.kafka.partitions)) - before >= 705
    with path.open("a") as file:
        file.write('{"post_id": "without an author"}\n')
    assert "; 1 rejected" in feed(code=3)


@contextmanager
def jetstream(commits: list[dict[str, Any]], faults: list[tuple[int, FeedFault]]) -> Iterator[str]:
    """Serve Jetstream 2 from another thread, with a post every 4 ms. ``faults`` may change meanwhile."""
    ready, loop = threading.Event(), asyncio.new_event_loop()
    urls: list[str] = []

    async def serve() -> None:
        async with jetstream_server(commits, faults, version=2, pause=0.004) as server:
            urls.append(server.url)
            ready.set()
            await asyncio.Event().wait()

    def run() -> None:
        with suppress(asyncio.CancelledError):
            loop.run_until_complete(task)

    task = loop.create_task(serve())
    thread = threading.Thread(target=run)
    thread.start()
    try:
        assert ready.wait(120)
        yield urls[0]
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join(60)
        loop.close()


@pytest.mark.extended
def test_feed_on_another_machine_resumes_after_a_kill(cluster_settings: Settings, tmp_path: Path) -> None:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    name, commits = f"feed-{uuid.uuid4().hex[:8]}", recorded_commits()
    start_offsets = ends(s.kafka, "social.posts", s.kafka.partitions)

    def posts_in_kafka() -> list[dict[str, Any]]:
        return [e.fields for e in read_events(s, "social.posts", start_offsets) if e.fields["network"] == "bluesky"]

    # Until the first feed is killed, the server does not send the last posts.
    faults: list[tuple[int, FeedFault]] = [(300, "stall")]
    with jetstream(commits, faults) as url:

        def feed(machine: str) -> AbstractContextManager["subprocess.Popen[bytes]"]:
            (tmp_path / machine).mkdir()
            commands = Commands(environment(s), tmp_path / machine)
            return commands.started("feed", "bluesky", "--jetstream", "2", "--url", url, "--name", name)

        with feed("a"):
            until(lambda: len(posts_in_kafka()) > 60, 300, "more than 60 posts are in Kafka")
        faults[0] = (0, "serve")
        assert len(posts_in_kafka()) < len(commits)
        with feed("b") as second:
            until(lambda: len({e["post_id"] for e in posts_in_kafka()}) == len(commits), 300, "all posts are in Kafka")
            second.terminate()
            assert second.wait(120) == 0
    found = posts_in_kafka()
    by_id = {e["post_id"]: (e["author_id"], e["text"], e["event_time"]) for e in found}
    assert all(by_id[e["post_id"]] == (e["author_id"], e["text"], e["event_time"]) for e in found)
    assert sorted(text for _, text, _ in by_id.values()) == sorted(c["commit"]["record"]["text"] for c in commits)
    assert not [post_id for post_id in by_id if "did:plc:" in post_id]
    assert len({author for author, _, _ in by_id.values()}) == len({c["did"] for c in commits})
    assert not {author for author, _, _ in by_id.values()} & {c["did"] for c in commits}
    # Duplicates are limited to the rewind of the feed and the batch that was in flight.
    assert len(found) - len(by_id) <= 600
