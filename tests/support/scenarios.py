"""What can happen to a deployment of all SQL cases on real servers. No scenario knows a case.

A scenario is a function. It begins when a round of records has been published, which no worker has read yet. It must end
with all of them in Cassandra.
"""

import json
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.provision.topics import delete_topics
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support.commands import stop
from support.horizons import set_horizon
from support.settings import configured
from support.sql_cases import FUNCTIONS, divide_into_rounds, evaluate_rows, read_cases
from support.view_deployments import DEFAULT_PARTITIONS, ViewDeployment, deployed_views

# The successor of a killed process need not wait for its session to time out.
STATIC_MEMBERS = {"FLUVIAL_WORKER__INSTANCE_ID": "only", "FLUVIAL_SINK__INSTANCE_ID": "only"}


class CaseDeployment:
    """All cases in one deployment. ``unpublished_rounds`` has the remaining records of each table."""

    def __init__(self, views: ViewDeployment, round_count: int) -> None:
        self.views = views
        self.run = views.commands.run
        self.declarations_file = views.commands.folder / "views.sql"
        self.unpublished_rounds = {}
        for name, query in read_cases().inputs.items():
            records = evaluate_rows(query, views.catalog.tables[name].columns).to_pylist()
            self.unpublished_rounds[name] = divide_into_rounds(records, round_count)

    def read_catalog(self) -> Catalog:
        """Return the catalog with the topics of the present tasks."""
        return read_deployed_catalog(self.views.settings, self.views.load_current_catalog())

    def publish_round(self) -> None:
        for name, rounds in self.unpublished_rounds.items():
            if records := rounds.pop(0):
                self.views.publish(name, records)

    def check_alerts(self) -> None:
        """An alert must fire for each row of an alert view, and no other."""
        lines = self.run("alerts", "list", "--state", "firing", "--format", "json").out.splitlines()
        firing = {(alert["rule"], alert["key"]) for alert in map(json.loads, lines)}
        alert_views = [view.name for view in self.views.catalog.views if view.declared.alert]
        assert firing == {(name, row[0]) for name in alert_views for row in list_rows(self.views.read(name))}

    def check_expected_rows(self) -> None:
        for view in self.views.catalog.views:
            expected = evaluate_rows(read_cases().expectations[view.name], view.columns)
            difference = compare_rows(list_rows(expected), list_rows(self.views.read(view.name)))
            assert not difference, f"{view.name}: {difference}"


Scenario = Callable[[CaseDeployment], None]


def run_scenarios(cluster: Settings, folder: Path, scenarios: Sequence[Scenario]) -> None:
    """Compare all views with DuckDB after each scenario, and with their expected rows in the end."""
    with _deployed_cases(cluster, folder, len(scenarios)) as cases:
        for number, scenario in enumerate(scenarios, 1):
            print(f"round {number}: {scenario.__name__}")
            cases.publish_round()
            scenario(cases)
            assert cases.views.differences() == {}
            cases.check_alerts()
        cases.check_expected_rows()
        assert "No changes" in cases.run("plan").out


@contextmanager
def _deployed_cases(cluster: Settings, folder: Path, round_count: int) -> Iterator[CaseDeployment]:
    settings = configured(cluster, storage={"url": str(folder / "storage")})
    sql = read_cases().declarations
    with deployed_views(settings, folder, sql, str(FUNCTIONS), partitions=DEFAULT_PARTITIONS) as views:
        yield CaseDeployment(views, round_count)


def catch_up(cases: CaseDeployment) -> None:
    """A new worker with an empty disk continues from the checkpoints."""
    cases.views.catch_up()


def kill_and_restart(cases: CaseDeployment) -> None:
    """The first process dies when it has published results that no checkpoint covers."""
    commands = cases.views.commands
    failpoint = "worker.between-publish-and-ack=kill@20"
    with commands.started("run", FLUVIAL_FAILPOINTS=failpoint, **STATIC_MEMBERS) as first:
        assert first.wait(300) < 0
    with commands.started("run", **STATIC_MEMBERS) as second:
        counts = (f"SELECT count(*) FROM {view.name}" for view in cases.views.catalog.views)
        cases.run("sql", "--wait", " UNION ALL ".join(counts))
        stop(second)


def expire(cases: CaseDeployment) -> None:
    """Tables drop the days before their next records, and Kafka deletes all records."""
    views = cases.views
    expired_selects = {}
    for name, table in views.catalog.tables.items():
        if table.retention_ms:
            later_times = [record[table.time] for records in cases.unpublished_rounds[name] for record in records]
            # The margin covers the time until the broker has the mark.
            oldest_time = min(later_times, default=datetime.now(UTC)) - timedelta(minutes=10)
            set_horizon(views, name, datetime.now(UTC) - oldest_time)
            expired_selects[name] = f"SELECT 1 FROM {name} WHERE {table.time} < '{oldest_time.date()}'"
    views.catch_up()
    expired_rows = " UNION ALL ".join(expired_selects.values())
    assert "<0>" in cases.run("sql", f"SELECT '<' || count(*) || '>' FROM ({expired_rows})").out
    catalog = cases.read_catalog()
    topics = {table.topic for table in catalog.tables.values()} | {view.result_topic for view in catalog.views}
    views.expire([*topics | catalog.plans().keys()])


def rebuild_views(cases: CaseDeployment) -> None:
    cases.run("apply", "--rebuild", ",".join(read_cases().expectations))


def add_columns(cases: CaseDeployment) -> None:
    """Each table is rebuilt with another first column. Producers go on without it."""
    declarations = cases.declarations_file.read_text()
    column = f"added_{len(declarations)} VARCHAR DEFAULT 'none', "
    cases.declarations_file.write_text(re.sub(r"CREATE TABLE \w+ \(", rf"\g<0>{column}", declarations))
    cases.run("apply")


def resize(cases: CaseDeployment) -> None:
    """One task becomes three, and three become two."""
    tasks = 2 if read_deployment(cases.views.settings).division.tasks == 3 else 3
    commands = cases.views.commands
    commands.environment = {**commands.environment, "FLUVIAL_WORKER__PARALLELISM": str(tasks)}
    cases.run("apply")
    assert read_deployment(cases.views.settings).division.tasks == tasks
    cases.views.catch_up()


def drop_views_and_undo(cases: CaseDeployment) -> None:
    declarations = cases.declarations_file.read_text()
    cases.declarations_file.write_text(re.sub(r"CREATE MATERIALIZED VIEW .*?;\n", "", declarations, flags=re.S))
    snapshot_id = cases.run("apply", "--drop-removed", "--yes").out.partition("--snapshot ")[2].split()[0]
    cases.declarations_file.write_text(declarations)
    cases.run("storage", "restore", "--snapshot", snapshot_id, "--yes")


def restore_backup(cases: CaseDeployment) -> None:
    """The storage and the checkpoints are lost. The last round is only in Kafka."""
    cases.run("storage", "backup", "backup")
    delete_checkpoints(cases.views.settings, list(cases.read_catalog().plans()))
    shutil.rmtree(cases.views.settings.storage.url)
    cases.run("storage", "restore", "backup", "--yes")


def lose_tables_in_cassandra(cases: CaseDeployment) -> None:
    for view in cases.views.catalog.views:
        cases.views.session.execute(f"DROP TABLE {view.name}", timeout=60)
    cases.run("storage", "restore", "--yes")


def lose_topics_of_views(cases: CaseDeployment) -> None:
    """Running totals of expired events do not survive the loss of the shuffle topic, so this must precede `expire`."""
    views = cases.read_catalog().views
    topics = {view.result_topic for view in views} | {view.topics[SHUFFLE] for view in views if SHUFFLE in view.topics}
    delete_topics(admin_client(cases.views.settings.kafka), sorted(topics))
    cases.run("storage", "restore", "--yes")
