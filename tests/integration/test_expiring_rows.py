"""Commands on a table with a primary key and a retention, after some of its rows have expired."""

from datetime import UTC, datetime, timedelta

import pytest

from support.horizons import set_horizon
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE posts (id BIGINT PRIMARY KEY, author VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, likes INTEGER)
WITH (time = 't', retention = '30 days');
CREATE MATERIALIZED VIEW authors AS SELECT author, count(*) AS posts, max(likes) AS likes FROM posts GROUP BY author;
"""


def test_expired_rows_count_once_through_writes_a_rebuild_and_an_erasure(cluster_settings, tmp_path):
    def post(number, author, days, likes):
        return {"id": number, "author": author, "t": datetime.now(UTC) - timedelta(days=days), "likes": likes}

    def read_authors():
        return sorted(tuple(row.values()) for row in views.read("authors").to_pylist())

    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        run = views.commands.run
        # The first version of post 1 is still within the retention when its second one has expired.
        views.publish("posts", [post(1, "ada", 1, 9), post(2, "ada", 2, 7), post(3, "ben", 50, 3), post(4, "cy", 1, 1)])
        views.publish("posts", [post(1, "ada", 40, 5), post(5, "ben", 3, 2)])
        set_horizon(views, "posts")
        views.catch_up()

        old = run("sql", "INSERT INTO posts VALUES (6, 'ada', now() - INTERVAL 40 DAY, 0)", code=1)
        assert "before the table's horizon" in old.err
        moved = run("sql", "INSERT INTO posts VALUES (1, 'ada', now(), 0)", code=1)
        assert "the row of this primary key has expired" in moved.err
        assert "1 row deleted" in run("sql", "DELETE FROM posts WHERE author = 'ada'").out
        views.catch_up()
        expected = [("ada", 1, 5), ("ben", 2, 3), ("cy", 1, 1)]
        assert read_authors() == expected
        run("audit", "--recompute")

        run("apply", "--rebuild", "posts", "--rebuild", "authors")
        views.catch_up()
        assert read_authors() == expected

        run("erase", "--key", "author=ben", "--yes")
        views.catch_up()
        assert read_authors() == [("ada", 1, 5), ("cy", 1, 1)]
