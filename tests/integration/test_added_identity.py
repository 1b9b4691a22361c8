"""A pipeline that gets an identity, as ``site_day`` has, continues its checkpoint and its table without manual steps."""

from dataclasses import replace
from pathlib import Path

import pytest

from fluvial.deployment.ledger.balance import read_ledger
from fluvial.pipelines.shipped import SITE_DAY
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import BASE, MINUTE, declare, deployment, reading_record
from support.oracle_tables import read_table
from support.settings import configured

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.mark.extended
def test_duplicates_are_recognised_from_the_end_of_the_log_on(cluster_settings: Settings, tmp_path: Path) -> None:
    with deployment(cluster_settings, tmp_path) as deployed:
        name, cassandra = deployed.minute.name, deployed.settings.cassandra
        declared = deployed.catalog.declarations[0].pipelines[0]

        def run(minutes: list[int], **identity: object) -> tuple[int, int]:
            deployed.publish([reading_record("s", BASE + minute * MINUTE, 1.0, minute, 0) for minute in minutes])
            days = replace(declared, window=SITE_DAY.window, idle_timeout_ms=SITE_DAY.idle_timeout_ms, **identity)
            worker, catalog = declare([days], tmp_path)
            settings = configured(deployed.settings, worker=worker)
            replace(deployed, settings=settings, catalog=catalog).run()
            Commands(environment(settings), tmp_path).run("audit", "--recompute")
            [row] = read_table([cassandra.contact_points], cassandra.port, cassandra.keyspace, name)
            [line] = [line for line in read_ledger(settings, catalog) if line.records]
            return row["count"], line.identified_from

        assert run([0, 1, 1], identity=()) == (3, 0)
        # An earlier worker may have counted these too before it was stopped.
        assert run([2, 2], identity_ms=SITE_DAY.identity_ms) == (5, 5)
        assert run([3, 3], identity_ms=SITE_DAY.identity_ms) == (6, 5)
