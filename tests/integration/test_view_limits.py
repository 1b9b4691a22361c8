"""Records that exceed the limits of a view stop no view."""

import pytest

from support.commands import Commands
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]
SQL = """
CREATE TABLE bookings (guest VARCHAR PRIMARY KEY, nights BIGINT);
CREATE MATERIALIZED VIEW nights AS SELECT count(*) AS n FROM (SELECT unnest(range(nights)) FROM bookings);
CREATE MATERIALIZED VIEW sums AS SELECT sum(list_sum(range(nights)))::BIGINT AS n FROM bookings;
CREATE MATERIALIZED VIEW guests AS SELECT count(*) AS n FROM bookings;
"""
MEDIAN = """
CREATE TABLE bookings (guest VARCHAR PRIMARY KEY, nights BIGINT);
CREATE MATERIALIZED VIEW typical AS
SELECT guest, median(night) AS night FROM (SELECT guest, unnest(range(nights)) AS night FROM bookings) GROUP BY ALL;
"""


def book(views, memory_mb, nights_by_guest):
    views.publish("bookings", [{"guest": guest, "nights": nights} for guest, nights in nights_by_guest.items()])
    environment = views.commands.environment | {"FLUVIAL_WORKER__VIEW_MEMORY_MB": str(memory_mb)}
    Commands(environment, views.commands.folder).run("run", "--until-caught-up")


def read_totals(views):
    return [views.read(name)["n"][0].as_py() for name in ("nights", "sums", "guests")]


def test_oversized_rows_are_dead_letters_until_they_are_corrected_or_erased(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views:
        book(views, 1024, {"ada": 3, "typo": 20_260_301, "giant": 600_000_000})
        assert read_totals(views) == [3, 3, 3]
        assert "RowTooLarge" in views.commands.run("dead-letters", "list").out
        assert "expressions need more" in " ".join(views.commands.run("audit", "--recompute", code=2).out.split())

        book(views, 8192, {"typo": 4, "giant": 5_000_000})
        assert read_totals(views)[0] == 7
        assert "exceed a limit" in " ".join(views.commands.run("audit", "--recompute", code=2).out.split())

        views.commands.run("erase", "--key", "guest=giant", "--yes")
        assert read_totals(views) == [7, 9, 2]
        views.commands.run("audit", "--recompute")


@pytest.mark.trial
def test_oversized_group_comes_back_with_more_memory(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, MEDIAN, partitions=DEFAULT_PARTITIONS) as views:
        book(views, 256, {"ada": 3, "giant": 900_000})
        assert views.read("typical")["guest"].to_pylist() == ["ada"]

        views.catch_up()
        assert views.differences() == {}
