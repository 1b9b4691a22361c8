"""An epoch after a restart reads what its changes need, however many random keys the state has."""

import random
from functools import cache

import pytest

from fluvial import Declaration
from fluvial.plan.graph import Catalog
from fluvial.stream_apps.views.storage import block_reader, runs, segments
from fluvial.testing.memory import Deployment, MemoryWorker
from support.file_reads import count_reads, open_directory, upload_state

pytestmark = pytest.mark.slow

SQL = """
CREATE TABLE posts (post VARCHAR PRIMARY KEY, author VARCHAR NOT NULL);
CREATE TABLE likes (id VARCHAR NOT NULL, post VARCHAR NOT NULL, stars INTEGER NOT NULL, event_time TIMESTAMPTZ NOT NULL)
WITH (key = 'post', time = 'event_time', identity = 'id');

CREATE MATERIALIZED VIEW totals AS SELECT post, count(*) AS likes, max(stars) AS best FROM likes GROUP BY post;
CREATE MATERIALIZED VIEW variety AS SELECT post, count(DISTINCT stars) AS ratings FROM likes GROUP BY post;
CREATE MATERIALIZED VIEW medians AS SELECT post, median(stars) AS stars FROM likes GROUP BY post;
CREATE MATERIALIZED VIEW authors AS SELECT author, count(*) AS likes FROM likes JOIN posts USING (post) GROUP BY author;
CREATE MATERIALIZED VIEW cards AS SELECT post, author, likes FROM posts LEFT JOIN totals USING (post);
CREATE MATERIALIZED VIEW best AS
SELECT post, id FROM likes QUALIFY row_number() OVER (PARTITION BY post ORDER BY stars DESC, id) <= 2;
CREATE MATERIALIZED VIEW previous AS
SELECT post, id, lag(stars) OVER (PARTITION BY post ORDER BY event_time, id) AS stars FROM likes;
"""


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(runs, "BLOCK_BYTES", 1_000)
    monkeypatch.setattr(runs, "MIN_BLOCKED_BYTES", 10_000)
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 1_500)
    # The files of the small state would soon be worth decoding.
    monkeypatch.setattr(block_reader, "CACHED_AFTER_PASSES", 100)


@cache
def plan_deployment():
    return Deployment(Catalog([Declaration.from_sql(SQL)]))


class Feed(MemoryWorker):
    """Has so many posts with one like each. ``changes`` has what the last epoch has published."""

    def __init__(self, size):
        super().__init__(plan_deployment(), partitions=1)
        self.now_ms = 1_900_000_000_000
        self._rng = random.Random(1)
        self._posts = [self._draw_id() for _ in range(size)]
        self._write_and_like(self._posts)

    def _draw_id(self):
        return self._rng.randbytes(8).hex()

    def _write_rows(self, output):
        self.changes += [(changes.view.name, changes.rows) for changes in output.changes]

    def _write_and_like(self, posts):
        self.changes = []
        self.now_ms += 1_000
        self.publish_events("posts", [{"post": post, "author": self._draw_id()} for post in posts])
        like = {"stars": self.now_ms // 1_000, "event_time": self.now_ms}
        self.publish_events("likes", [like | {"id": self._draw_id(), "post": post} for post in posts])
        self.catch_up()

    def restart(self, storage):
        for place, stage in self._stages.items():
            self._stages[place] = self._new_stage(*place)
            self._stages[place].restore(upload_state(stage.state(), storage))

    def run_epoch(self):
        with count_reads() as reads:
            self._write_and_like([*self._posts[:3], self._draw_id()])
        return reads


def test_reads_of_an_epoch_do_not_grow_with_the_state(tmp_path):
    feeds = [Feed(1_100), Feed(8_800)]
    for feed in feeds:
        feed.restart(open_directory(tmp_path))
    small, large = (feed.run_epoch() for feed in feeds)
    assert small.whole_files == large.whole_files == 0
    assert 0 < large.files <= 1.3 * small.files
    assert large.size_bytes <= 1.3 * small.size_bytes


def test_blocks_change_nothing_that_is_published(tmp_path):
    running = Feed(1_100)
    restarted = Feed(1_100)
    restarted.restart(open_directory(tmp_path))
    assert restarted.run_epoch().files > running.run_epoch().files
    assert len(dict(running.changes)) == SQL.count("VIEW")
    assert restarted.changes == running.changes
    assert restarted._logs == running._logs
