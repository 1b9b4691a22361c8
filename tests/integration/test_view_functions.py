"""A Python function in a running deployment: a lack of memory, a preview, a change and the audit."""

import json

import pytest

from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

VIEWS = """
CREATE TABLE posts (id BIGINT PRIMARY KEY, author VARCHAR, body VARCHAR);
CREATE MATERIALIZED VIEW scores AS SELECT author, sum(try(score(body)))::BIGINT AS n FROM posts GROUP BY author;
CREATE MATERIALIZED VIEW counts AS SELECT author, count(*) AS n FROM posts GROUP BY author;
"""
# The factor comes from another file, so that the declarations themselves stay the same.
FUNCTIONS = """
import os
from pathlib import Path

import fluvial

FACTOR = int(Path(__file__).with_name("factor").read_text())

@fluvial.function
def score(body: str) -> int:
    if os.path.exists("no-memory"):
        raise MemoryError
    return FACTOR * int(body)
"""
PATIENCE_SECONDS = 120


@pytest.mark.trial
def test_function_in_a_running_deployment(cluster_settings, tmp_path):
    def wait_for(view, expected):
        def has_rows():
            return {row["author"]: row["n"] for row in views.read(view).to_pylist()} == expected

        until(has_rows, PATIENCE_SECONDS, f"{view} is {expected}")

    def read_logs():
        return "".join(path.read_text() for path in tmp_path.glob("fluvial-*.log"))

    def post(number, author, body):
        return {"id": number, "author": author, "body": body}

    (tmp_path / "factor").write_text("1")
    (tmp_path / "functions.py").write_text(FUNCTIONS)
    with deployed_views(
        cluster_settings, tmp_path, VIEWS, str(tmp_path / "functions.py"), partitions=DEFAULT_PARTITIONS
    ) as views:
        views.publish("posts", [post(1, "ada", "2"), post(2, "ada", "3"), post(3, "bob", "no number")])
        views.catch_up()
        preview = views.commands.run("sql", "SELECT score(body) AS n FROM posts WHERE id = 2", "--format", "json")
        assert json.loads(preview.out) == {"n": 3}

        (tmp_path / "no-memory").touch()
        with views.commands.started("run"):
            views.publish("posts", [post(1, "bob", "4")])
            wait_for("counts", {"ada": 1, "bob": 2})
            until(lambda: "function score has run out of memory" in read_logs(), PATIENCE_SECONDS)
            (tmp_path / "no-memory").unlink()
            wait_for("scores", {"ada": 3, "bob": 4})

            (tmp_path / "factor").write_text("10")
            applied = views.commands.run("apply", "--yes").out
            assert "function score changes" in applied
            assert "Unchanged: counts." in applied
            wait_for("scores", {"ada": 30, "bob": 40})
            assert "4 rows of views are equal" in views.commands.run("audit", "--recompute").out
