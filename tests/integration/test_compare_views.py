"""`fluvial compare VIEW` on real servers, also before the topics of an edit exist."""

import json
from collections.abc import Iterator

import pytest

from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.settings import configured

pytestmark = [pytest.mark.extended, pytest.mark.integration]

DEPLOYED = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 'placed');
CREATE MATERIALIZED VIEW spent AS SELECT customer, sum(cents) AS cents FROM orders GROUP BY ALL;
"""
# It needs a new table, and the first shuffle topic.
READER = """
CREATE TABLE gifts (cents BIGINT PRIMARY KEY, gift VARCHAR);
CREATE MATERIALIZED VIEW rewards WITH (alert = true) AS
SELECT customer, gift FROM spent LEFT JOIN gifts USING (cents) WHERE cents > 20;
"""
ORDERS = [("ada", 5), ("ada", 20), ("bob", 7), ("cy", 30)]


@pytest.fixture
def commands(cluster_settings, tmp_path) -> Iterator[Commands]:
    (tmp_path / "views.sql").write_text(DEPLOYED)
    lines = [f"{number},{customer},2026-03-01T12:00:00Z,{cents}\n" for number, (customer, cents) in enumerate(ORDERS)]
    (tmp_path / "orders.csv").write_text("id,customer,placed,cents\n" + "".join(lines))
    with separate_deployment(cluster_settings, "compare") as separate:
        settings = configured(separate, worker={"shipped": False, "declarations": "views.sql"})
        commands = Commands(environment(settings), tmp_path)
        commands.run("init")
        commands.run("import", "orders", "orders.csv")
        commands.run("run", "--until-caught-up")
        yield commands


def test_edits_of_a_query_and_of_its_table_are_predicted(commands):
    assert commands.run("compare", "spent").out == "Not affected by the edit: spent.\n"

    # DuckDB runs the query for the first edit, and the command runs the plans for the second.
    edits = [("GROUP BY", "WHERE cents > 9 GROUP BY"), ("cents BIGINT)", "cents BIGINT CHECK (cents > 9))")]
    for former_text, text in edits:
        (commands.folder / "views.sql").write_text(DEPLOYED.replace(former_text, text) + READER)

        spent, rewards = json.loads(commands.run("compare", "spent", "--json", code=1).out)["views"]

        assert [spent["rows"][kind] for kind in ("added", "removed", "changed", "unchanged")] == [0, 1, 1, 1]
        assert spent["rows"]["examples"][0]["after"] == {"customer": "ada", "cents": "20"}
        assert (rewards["is_new"], rewards["rows"]["added"], rewards["alerts"]["fire"]) == (True, 1, 1)

    commands.run("apply", "--yes")
    assert commands.run("compare", "spent").out == "Not affected by the edit: spent, rewards.\n"
