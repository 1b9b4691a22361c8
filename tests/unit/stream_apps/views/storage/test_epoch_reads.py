"""An epoch after a restart reads what its changes need, however many random keys the state has, in every kind of step."""

import random
from collections import defaultdict
from functools import cache
from typing import NamedTuple, get_args

import pytest

import fluvial
from fluvial.stream_apps.checkpoints.snapshots import Immutable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views import nodes
from fluvial.stream_apps.views.nodes import top_n
from fluvial.stream_apps.views.storage import block_reader, page_writer, runs, segments
from fluvial.testing.memory import Deployment
from support.file_reads import count_reads, count_reads_by_file, open_directory, upload_state
from support.memory_workers import MemoryWorker

pytestmark = pytest.mark.slow

TABLES = {
    "posts": "(post VARCHAR PRIMARY KEY, author VARCHAR NOT NULL, due TIMESTAMPTZ NOT NULL)",
    "likes": """(id VARCHAR NOT NULL, post VARCHAR NOT NULL, stars INTEGER NOT NULL, event_time TIMESTAMPTZ NOT NULL)
        WITH (key = 'post', time = 'event_time', identity = 'id')""",
    "visits": """(post VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL)
        WITH (key = 'post', time = 'event_time', identity = 'post, event_time')""",
}
BY_TIME = "OVER (PARTITION BY post ORDER BY event_time, id)"
BY_STARS = "OVER (PARTITION BY post ORDER BY stars DESC, id)"
VIEWS = {
    "totals": "SELECT post, count(*) AS likes, max(stars) AS best FROM likes GROUP BY post",
    "latest": "SELECT post, arg_max(id, event_time) AS id FROM likes GROUP BY post",
    "changing_extremes": "SELECT author, max(due) AS due FROM posts GROUP BY author",
    "merged_totals": "SELECT stars, count(*) AS likes FROM likes GROUP BY stars",
    "variety": "SELECT post, count(DISTINCT stars) AS ratings FROM likes GROUP BY post",
    "folds": "SELECT post, date_trunc('day', event_time) AS day, count(*) AS visits FROM visits GROUP BY ALL",
    "hops": """SELECT post, window_end, max(stars) AS best
        FROM hop(likes, event_time, INTERVAL 2 DAY, INTERVAL 1 DAY) GROUP BY ALL""",
    "sessions": """SELECT post, window_start, count(*) AS likes
        FROM session(likes, post, event_time, INTERVAL 1 SECOND) GROUP BY ALL""",
    "medians": "SELECT post, median(stars) AS stars FROM likes GROUP BY post",
    "daily_medians": "SELECT post, date_trunc('day', event_time) AS day, median(stars) AS stars FROM likes GROUP BY ALL",
    "inner_join": "SELECT id, author FROM likes JOIN posts USING (post)",
    "outer_join": "SELECT id, author FROM likes LEFT JOIN posts USING (post)",
    "optional_events": "SELECT post, id FROM posts LEFT JOIN likes USING (post)",
    "anti_join": "SELECT post FROM posts ANTI JOIN likes USING (post)",
    "top_with_ties": "SELECT post, likes FROM totals QUALIFY row_number() OVER (ORDER BY likes DESC, post) <= 30",
    "join_of_view": "SELECT post, author, likes FROM posts LEFT JOIN totals USING (post)",
    "asof_join": """SELECT id, visits.event_time FROM likes ASOF JOIN visits
        ON likes.post = visits.post AND likes.event_time >= visits.event_time""",
    "subquery": "SELECT post, (SELECT median(stars) FROM likes WHERE likes.post = posts.post) AS stars FROM posts",
    "global_value": "SELECT id FROM likes WHERE stars < (SELECT count(*) FROM posts) // 2",
    "value_of_key": "SELECT id FROM likes one WHERE stars > (SELECT avg(stars) FROM likes WHERE post = one.post)",
    "membership": "SELECT post FROM posts WHERE post IN (SELECT post FROM likes)",
    "top_events": f"SELECT post, id FROM likes QUALIFY row_number() {BY_STARS} <= 2",
    "top_changing": "SELECT post, likes FROM totals ORDER BY likes DESC, post LIMIT 3",
    "ranks": "SELECT id, rank() OVER (PARTITION BY post ORDER BY stars) AS place FROM likes",
    "previous": f"SELECT id, lag(stars) {BY_TIME} AS stars FROM likes",
    "running": f"SELECT id, sum(stars) {BY_TIME} AS stars FROM likes",
    "clock": "SELECT post FROM posts WHERE due < now()",
    "excepted": "SELECT post FROM posts EXCEPT SELECT post FROM visits",
    "intersected": "SELECT post FROM posts INTERSECT SELECT post FROM visits",
    "function_call": "SELECT post, shout(author) AS author FROM posts UNION ALL SELECT 'none', 'NOBODY'",
    "kept_events": "SELECT post, min(stars) AS worst FROM likes GROUP BY post",
    "whole_query": """WITH RECURSIVE halves(n) AS (
        SELECT max(stars) FROM popular_likes UNION ALL SELECT n // 2 FROM halves WHERE n > 0) SELECT n FROM halves""",
}
OPTIONS = {"kept_events": "WITH (on_expiry = 'keep')"}
POPULAR_LIKES = "CREATE MATERIALIZED VIEW popular_likes AS SELECT id, stars FROM likes WHERE post = 'popular'"
# The result of these depends on all likes of a post.
WHOLE_SCOPE_VIEWS = {"medians", "daily_medians", "subquery", "ranks", "whole_query"}
SMALL = 1_100
LARGE = 4 * SMALL
# A key at the border of a block needs a second one.
TOLERANCE = 2
START_MS = 1_900_000_000_000
STEP_MS = 2_000


@fluvial.function
def shout(text: str) -> str:
    return text.upper()


@cache
def plan_deployment():
    tables = [f"CREATE TABLE {name} {definition}" for name, definition in TABLES.items()]
    views = [f"CREATE MATERIALIZED VIEW {name} {OPTIONS.get(name, '')} AS {query}" for name, query in VIEWS.items()]
    sql = ";\n".join([*tables, POPULAR_LIKES, *views])
    return Deployment(Catalog([fluvial.Declaration.from_sql(sql, functions=[shout])]))


class Feed(MemoryWorker):
    """Has so many posts with one like each, and a popular one. ``changes`` has what the last epoch has published."""

    def __init__(self, post_count, popular_likes):
        super().__init__(plan_deployment(), clock_ms=START_MS, partitions=1)
        self._rng = random.Random(1)
        self._posts = [self._draw_id() for _ in range(post_count)]
        self.changes = []
        self.owners = defaultdict(set)
        self._write(["popular", *self._posts])
        self._first_likes = self._like(self._posts, START_MS)
        self._like(["popular"] * popular_likes, START_MS)
        self.catch_up()

    def _draw_id(self):
        return self._rng.randbytes(8).hex()

    def _write_rows(self, output):
        self.changes += [(changes.view.name, changes.rows) for changes in output.changes]

    def _write(self, posts):
        rows = [
            {"post": post, "author": self._draw_id(), "due": self.now_ms + STEP_MS * number}
            for number, post in enumerate(posts)
        ]
        self.publish_events("posts", rows)
        self.publish_events("visits", [{"post": post, "event_time": START_MS} for post in posts])
        self.publish_events("visits", [{"post": post, "event_time": self.now_ms} for post in posts[:4]])

    def _like(self, posts, newest_ms):
        rows = [
            {"id": self._draw_id(), "post": post, "stars": number, "event_time": newest_ms - STEP_MS * number}
            for number, post in enumerate(posts)
        ]
        self.publish_events("likes", rows)
        return rows

    def restart(self, storage):
        """Continue with an empty cache, and note the tables and views of each file."""
        for place, stage in self._stages.items():
            state = upload_state(stage.state(), storage)
            for name, component in state["components"].items():
                for part in component["arrays"].values():
                    if isinstance(part, Immutable):
                        self.owners[part.stored_file.name].add(name.removeprefix("table:"))
            self._stages[place] = self._new_stage(*place)
            self._stages[place].restore(state)

    def run_epoch(self):
        """Change some posts and add one, like these and the popular one, repeat old likes, and let other posts become due."""
        self.changes = []
        self.now_ms += 20 * STEP_MS
        posts = [*self._posts[:4], self._draw_id()]
        self._write(posts)
        self._like(["popular", *posts], self.now_ms)
        self.publish_events("likes", self._first_likes[:4])
        self.catch_up()


class Epoch(NamedTuple):
    """``reads`` has the decoded bytes of each file that was read, by table or view."""

    feed: Feed
    reads: dict[str, list[int]]


@pytest.fixture(scope="module", autouse=True)
def small_blocks():
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(runs, "BLOCK_BYTES", 1_000)
        monkeypatch.setattr(runs, "MIN_BLOCKED_BYTES", 10_000)
        monkeypatch.setattr(page_writer, "SERIES_BLOCK_SCALE", 1)
        monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 1_500)
        monkeypatch.setattr(top_n, "SPARE_ROWS", 50)
        # The files of the small state would soon be worth decoding.
        monkeypatch.setattr(block_reader, "CACHED_AFTER_PASSES", 100)
        yield


@pytest.fixture(scope="module")
def measure_epoch(tmp_path_factory):
    @cache
    def measure(post_count, popular_likes):
        feed = Feed(post_count, popular_likes)
        feed.restart(open_directory(tmp_path_factory.mktemp("storage")))
        with count_reads_by_file() as sizes:
            feed.run_epoch()
        reads = defaultdict(list)
        for file, size_bytes in sizes.items():
            for name in feed.owners[file]:
                reads[name].append(size_bytes)
        return Epoch(feed, dict(reads))

    return measure


def find_growing(small, large):
    """Return the tables and views that read more files or bytes in the second epoch."""
    return {
        name
        for name, sizes in large.reads.items()
        if len(sizes) > len(small.reads[name]) + 1 or sum(sizes) > TOLERANCE * sum(small.reads[name])
    }


def test_every_kind_of_step_has_a_view():
    steps = [node for view in plan_deployment().catalog.views for node in view.nodes]
    classes = {one for one in vars(nodes).values() if isinstance(one, type) and issubclass(one, nodes.Node)}
    assert {type(step) for step in steps} == classes - {nodes.Node}
    assert {step.kind for step in steps if isinstance(step, nodes.Recompute)} == set(get_args(nodes.Kind))


def test_reads_do_not_grow_with_the_number_of_keys(measure_epoch):
    small = measure_epoch(SMALL, SMALL)
    assert find_growing(small, measure_epoch(LARGE, SMALL)) == set()
    assert small.reads.keys() >= {*TABLES, *VIEWS}


@pytest.mark.extended
def test_popular_key_is_only_read_whole_where_the_result_depends_on_all_its_rows(measure_epoch):
    assert find_growing(measure_epoch(SMALL, SMALL), measure_epoch(SMALL, LARGE)) == WHOLE_SCOPE_VIEWS


@pytest.mark.extended
def test_blocks_change_nothing_that_is_published(measure_epoch):
    restarted = measure_epoch(SMALL, SMALL).feed
    running = Feed(SMALL, SMALL)
    with count_reads() as reads:
        running.run_epoch()
    assert reads.files == 0
    assert len(dict(running.changes)) > len(VIEWS) / 2
    assert restarted.changes == running.changes
    assert restarted._logs == running._logs
