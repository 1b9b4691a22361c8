"""Analysts read views with plain CQL, also after these have gained their options while services run."""

import math
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest

from support.dataflows import reference_database
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

DECLARATIONS = """
CREATE TABLE posts (id INTEGER PRIMARY KEY, author UUID, tag VARCHAR, posted TIMESTAMPTZ, score DOUBLE, price DECIMAL(6, 2));
CREATE MATERIALIZED VIEW timeline WITH (key = 'author', {timeline}) AS FROM posts;
CREATE MATERIALIZED VIEW daily WITH (key = 'price', time = 'posted', order = 'score, tag DESC', bucket = 'day') AS
SELECT *, posted::DATE AS day FROM posts;
CREATE MATERIALIZED VIEW top_tags WITH ({top_tags}) AS
SELECT tag, count(*) AS uses FROM posts GROUP BY tag ORDER BY uses DESC, tag LIMIT 10;
"""
AUTHOR = UUID(int=7)
PRICE = Decimal("1.50")
SCORES = (None, math.nan, -0.0, 0.0, -2.5)


def make_post(number, version=0):
    return {
        "id": number,
        "author": str(AUTHOR),
        "tag": f"#{(number + version) ** 2 % 23}" if number % 7 else None,
        "posted": datetime(2026, 3, 1, tzinfo=UTC) + timedelta(hours=number, minutes=version) if number else None,
        "score": SCORES[(number + version) % len(SCORES)],
        "price": PRICE,
        "__deleted": False,
    }


@pytest.mark.extended
def test_plain_cql_reads_the_latest_rows_a_day_and_a_top_ten(cluster_settings, tmp_path):
    def read(cql, *parameters):
        return [tuple(row) for row in views.session.execute(views.session.prepare(cql), parameters)]

    def read_all():
        return (
            read("SELECT id FROM timeline WHERE author = ? LIMIT 20", AUTHOR),
            read("SELECT tag FROM daily WHERE price = ? AND day = ?", PRICE, date(2026, 3, 1)),
            read("SELECT tag, uses FROM top_tags"),
        )

    def compute_all():
        def compute(name):
            return database.from_arrow(views.reference.compute(name))

        day = compute("daily").filter("day = '2026-03-01'").order("coalesce(score, 'nan'), tag DESC")
        return (
            compute("timeline").order("posted DESC").select("id").limit(20).fetchall(),
            day.select("coalesce(tag, '')").fetchall(),
            compute("top_tags").order("uses DESC, tag").fetchall(),
        )

    database = reference_database()
    former = DECLARATIONS.format(timeline="", top_tags="")
    with (
        deployed_views(cluster_settings, tmp_path, former, partitions=DEFAULT_PARTITIONS) as views,
        views.commands.started("run"),
    ):
        views.publish("posts", [make_post(number) for number in range(60)])
        until(lambda: views.differences() == {}, 120)

        declarations = DECLARATIONS.format(timeline="order = 'posted DESC'", top_tags="order = 'uses DESC, tag'")
        (tmp_path / "views.sql").write_text(declarations)
        plan = " ".join(views.commands.run("plan", code=None).out.split())
        assert "to ((author), posted DESC, fluvial_partition, fluvial_id)" in plan
        assert "is incomplete until they are written" in plan
        views.commands.run("apply", "--yes")
        assert read_all() == compute_all()

        views.publish("posts", [make_post(number, version=1) for number in range(0, 60, 2)])
        views.publish("posts", [make_post(number) | {"__deleted": True} for number in range(2, 60, 3)])
        expected = compute_all()
        until(lambda: read_all() == expected, 120)

        assert [len(rows) for rows in expected] == [20, 15, 10]
        assert "No problems found" in views.commands.run("audit", "--recompute").out
