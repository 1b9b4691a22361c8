"""A table with a primary key and a retention: its views follow changes until a row expires, and keep their results afterwards."""

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing import At, run
from support.dataflows import list_node_stores, use_tiny_thresholds
from support.expiring import ExpiringCluster, declare_expiring
from support.moving import Resizable
from support.seeds import split_seeds

HOUR = timedelta(hours=1)
RETENTION = 48 * HOUR
START = datetime(2030, 3, 20, tzinfo=UTC)
TABLES = """
CREATE TABLE posts (id BIGINT PRIMARY KEY, version BIGINT NOT NULL, gone BOOLEAN, author VARCHAR NOT NULL,
    t TIMESTAMPTZ NOT NULL, n INT, x DOUBLE) WITH (version = 'version', deleted = 'gone', time = 't', retention = '48 hours');
CREATE TABLE users (author VARCHAR PRIMARY KEY, city VARCHAR);
"""
# Each task then has all posts of an author, so that no exchange precedes the nodes.
TABLES_BY_AUTHOR = TABLES.replace("id BIGINT PRIMARY KEY", "id BIGINT").replace(
    "x DOUBLE) WITH (", "x DOUBLE, PRIMARY KEY (author, id)) WITH (key = 'author', "
)
AUTHORS = ("ada", "ben", "cy", "dee", "eve")
SESSIONS = "session(posts, author, t, INTERVAL 3 HOUR)"
BY_AUTHOR = "OVER (PARTITION BY author ORDER BY t, id)"
# The state of these does not grow with time.
BOUNDED_VIEWS = [
    f"AS SELECT author, window_start, count(*) AS c FROM {SESSIONS} GROUP BY ALL",
    "AS SELECT author, max(x) AS m, sum(x) AS s, arg_max(id, t) AS latest, count(DISTINCT n) AS c FROM posts GROUP BY ALL",
    "AS SELECT t::DATE AS day, count(DISTINCT author) AS users, count(*) AS c FROM posts GROUP BY ALL",
    "AS SELECT DISTINCT ON (author) author, id, n FROM posts ORDER BY author, n DESC, id",
    "AS SELECT id, x FROM posts ORDER BY x DESC, id LIMIT 3",
    f"AS SELECT author, window_start, window_end, median(n) AS m, max(x) AS x FROM {SESSIONS} GROUP BY ALL",
    "AS SELECT n, t::DATE AS day, median(x) AS m FROM posts GROUP BY ALL",
    "AS SELECT id, author, t FROM posts WHERE n > 2",
    f"AS SELECT id, sum(n) {BY_AUTHOR} AS total FROM posts",
    "AS SELECT window_end, max(x) AS m FROM hop(posts, t, INTERVAL 12 HOUR, INTERVAL 6 HOUR) GROUP BY ALL",
    "AS SELECT n, count(*) AS c FROM posts WHERE t > now() - INTERVAL 30 HOUR GROUP BY ALL",
    "AS SELECT t::DATE AS day, id FROM posts QUALIFY row_number() OVER (PARTITION BY day ORDER BY x DESC, id) <= 2",
    "AS SELECT count(*) AS c, min(x) AS m FROM posts",
    f"AS SELECT id, lag(n) {BY_AUTHOR} AS earlier, lead(n) {BY_AUTHOR} AS later FROM posts",
]
VIEWS = [
    *BOUNDED_VIEWS,
    "AS SELECT city, max(x) AS m, count(*) AS c FROM posts JOIN users USING (author) GROUP BY ALL",
    "AS SELECT date_trunc('month', t) AS month, author, median(x) AS m FROM posts GROUP BY ALL",
    "WITH (on_expiry = 'keep') AS SELECT n, median(x) AS m FROM posts GROUP BY ALL",
    "WITH (on_expiry = 'keep') AS SELECT n, x FROM posts",
    "AS SELECT author FROM users u WHERE EXISTS (FROM posts p WHERE p.author = u.author AND p.x > ascii(u.city) - 1)",
    "WITH (on_expiry = 'freeze') AS SELECT id, t FROM posts SEMI JOIN (VALUES (1), (2)) v(n) USING (n)",
    "AS SELECT author, max(x) FILTER (t > current_date - 3) AS m FROM posts GROUP BY ALL",
]


def declare(views, tables=TABLES):
    statements = (f"CREATE MATERIALIZED VIEW v{number} {view};" for number, view in enumerate(views))
    return Declaration.from_sql(tables + "".join(statements))


class Posting(Resizable):
    """Sends posts, edits and deletions. Edits move a time in both directions, and some records overtake others."""

    def __init__(self, views, tables=TABLES, partitions=2, seed=0):
        super().__init__(Catalog([declare(views, tables)]), partitions, seed)
        self.now = START
        self.rng = random.Random(seed)
        self.newest = {}
        self._versions_sent = 0

    def advance(self, hours, new_posts=12):
        self.now += hours * HOUR
        self.now_ms = int(1000 * self.now.timestamp())
        horizon = self.now - RETENTION
        # Changes precede the mark, so that they reach rows which expire in the same epoch.
        self.expire("posts", int(1000 * (horizon - hours * HOUR).timestamp()))
        open_ids = [number for number, row in self.newest.items() if row["t"] >= horizon - hours * HOUR]
        ids = [
            *range(len(self.newest), len(self.newest) + new_posts),
            *self.rng.choices(open_ids, k=min(len(open_ids), 8)),
        ]
        rows = [self._draw_version(number) for number in ids]
        self.send("posts", self.rng.sample(rows, len(rows)))
        self.send("users", [{"author": self.rng.choice(AUTHORS), "city": self.rng.choice("ab")}])
        self.expire("posts", int(1000 * horizon.timestamp()))

    def _draw_version(self, number):
        rng = self.rng
        former = self.newest.get(number)
        self._versions_sent += 1
        # No two rows have the same time, and none is at a full minute, where the clock could be.
        time = self.now - timedelta(minutes=rng.randrange(48 * 60), seconds=-30, microseconds=self._versions_sent)
        self.newest[number] = {
            "id": number,
            "version": self._versions_sent,
            "gone": bool(former) and rng.random() < 0.3,
            "author": AUTHORS[number % len(AUTHORS)],
            "t": former["t"] if former and rng.random() < 0.6 else time,
            "n": rng.randrange(6),
            "x": rng.randrange(400) / 4,
        }
        return self.newest[number]

    def count_stored_rows(self):
        """Return the rows of the table and of each view, including the keys that the table remembers."""
        self.settler.drain()
        stores = {"posts": [one.table.store for one in self.list_operators(TableOperator) if one.name == "table:posts"]}
        for operator in self.list_operators(ViewOperator):
            stores.setdefault(operator.name, []).extend(list_node_stores(operator))
        return {name: sum(store.count_rows() for store in own) for name, own in stores.items()}


@pytest.mark.parametrize("number", split_seeds(range(len(VIEWS)), default=2, unit=0, ci=len(VIEWS)))
def test_view_equals_sql_through_expiry_and_resizes(number, monkeypatch):
    if number % 2:
        use_tiny_thresholds(monkeypatch)
    cluster = Posting([VIEWS[number]], seed=number)
    for tasks in (3, 1):
        for _ in range(3):
            cluster.advance(20)
        cluster.check()
        cluster.resize(tasks)
    cluster.advance(20)
    cluster.check()
    cluster.advance(200, new_posts=3)
    cluster.check()


@pytest.mark.extended
def test_views_equal_sql_where_the_table_is_partitioned_like_them():
    cluster = Posting([VIEWS[number] for number in (0, 1, 3, 8)], TABLES_BY_AUTHOR)
    for step in range(7):
        cluster.advance(20)
        if step == 4:
            cluster.check()
            cluster.resize(3)
    cluster.check()


@pytest.mark.extended
@pytest.mark.parametrize("tables", [TABLES, TABLES_BY_AUTHOR], ids=["by id", "by author"])
def test_erasure_removes_the_expired_rows_of_an_author_from_lasting_results(tables):
    cluster = Posting([VIEWS[1], VIEWS[3]], tables)
    for _ in range(4):
        cluster.advance(20)
    cluster.erase("posts", "author", "ada")
    cluster.check()


@pytest.mark.extended
def test_state_after_ten_retentions_is_that_after_two():
    cluster = Posting(BOUNDED_VIEWS[:5])
    sizes = {}
    for day in range(21):
        cluster.advance(24, new_posts=200)
        if day in (4, 20):
            sizes[day] = cluster.count_stored_rows()
    print(sizes)
    assert {name: rows for name, rows in sizes[20].items() if rows > 1.2 * sizes[4][name]} == {}


@pytest.mark.extended
def test_view_equals_sql_over_the_accepted_records_through_restarts():
    declaration = declare_expiring("SELECT site, max(power) AS p, count(*) AS c FROM readings GROUP BY site")
    readings, orders = declaration.tables
    readings = replace(readings, identity=(), primary_key=("meter", "t"))
    cluster = ExpiringCluster(replace(declaration, tables=(readings, orders)))
    cluster.send_four_hours(0)
    cluster.check_rows()


# The median makes the view store each row beyond its expiry.
POSTS = Declaration.from_sql("""
CREATE TABLE posts (id VARCHAR PRIMARY KEY, changed INT NOT NULL, t TIMESTAMPTZ NOT NULL, likes INT)
WITH (version = 'changed', time = 't', retention = '10 days');
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS posts, sum(likes)::INT AS likes, median(likes) AS typical
FROM posts GROUP BY date_trunc('year', t);
""")


def post(key, changed, day, likes=1):
    return {"id": key, "changed": changed, "t": f"2026-{day}T00:00:00Z", "likes": likes}


def deletion(key, changed):
    return {"id": key, "changed": changed, "__deleted": True}


def run_posts(*steps):
    """Return the posts and likes that the view counts, and the keys of the dead letters."""
    timeline = [At(f"2026-{day}", {"posts": rows}) for day, rows in (("03-01", [post("a", 1, "03-01")]), *steps)]
    result = run(POSTS, timeline)
    assert {letter.error_type for letter in result.dead_letters} <= {"Expired"}
    return [(row["posts"], row["likes"]) for row in result.rows], [letter.event["id"] for letter in result.dead_letters]


@pytest.mark.extended
@pytest.mark.parametrize(
    "change",
    [post("a", 2, "03-01", likes=5), post("a", 2, "03-15", likes=5), deletion("a", 2)],
    ids=["edit", "edit with a new time", "deletion"],
)
def test_change_of_an_expired_row_is_a_dead_letter(change):
    assert run_posts(("03-15", [change])) == ([(1, 1)], ["a"])


@pytest.mark.extended
@pytest.mark.parametrize("change", [post("a", 2, "03-01", likes=5), deletion("a", 2)], ids=["edit", "deletion"])
def test_change_of_a_forgotten_row_is_a_dead_letter(change):
    assert run_posts(("03-15", []), ("05-01", [change])) == ([(1, 1)], ["a"])


@pytest.mark.extended
def test_edit_cannot_move_a_row_behind_the_horizon():
    assert run_posts(("03-05", [post("a", 2, "02-01", likes=5)])) == ([(1, 1)], ["a"])


@pytest.mark.extended
def test_repeated_version_with_a_later_time_does_not_bring_an_expired_row_back():
    first = post("b", 1, "03-09")
    assert run_posts(("03-09", [first, post("b", 2, "03-01")]), ("03-15", [first])) == ([(2, 2)], ["b"])


@pytest.mark.extended
def test_deletion_that_overtakes_its_row_is_reported_and_still_applies():
    steps = ("03-05", [deletion("b", 2), deletion("b", 2)]), ("03-08", []), ("03-14", [post("b", 1, "03-05")])
    assert run_posts(*steps) == ([(1, 1)], ["b"])


@pytest.mark.extended
def test_forgotten_key_begins_a_new_row_beside_the_expired_one():
    steps = ("03-15", []), ("05-01", [post("a", 1, "05-01", likes=2)]), ("05-02", [post("a", 2, "05-02", likes=4)])
    assert run_posts(*steps) == ([(2, 5)], [])
    assert run_posts(*steps, ("05-03", [deletion("a", 3)])) == ([(1, 1)], [])


def test_view_that_needs_expired_rows_is_refused():
    with pytest.raises(PipelineError, match="needs events beyond the retention of posts") as refusal:
        Catalog([declare(["AS SELECT author, median(x) AS m FROM posts GROUP BY ALL"])])
    assert "on_expiry = 'keep'" in refusal.value.hint
