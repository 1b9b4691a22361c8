"""Import data sets, process them with all shipped pipelines on real servers, and compare each cell with the oracle."""

import json
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

from fluvial.base.transport.groups import GroupProgress
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.oracle.batch import batch_rows
from fluvial.pipelines.oracle.comparison import as_table, identity
from fluvial.pipelines.oracle.oracle import OracleResult, Row, run
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.kafka_oracle import partitions_of, read_partition, registry
from support.oracle_tables import compare, read_table
from support.programs import FLUVIAL
from support.real_data import MICROCLIMATE_MEASURES, lorawan_frames, microclimate, wikipedia_edits
from support.settings import configured
from support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.integration]


@dataclass(frozen=True)
class Deployment:
    """The command line with the test's servers, and its own topics, keyspace and consumer groups."""

    settings: Settings
    commands: Commands

    @cached_property
    def pipelines(self) -> tuple[Pipeline, ...]:
        """The shipped pipelines, with the topics that the planner has chosen for them."""
        return load_catalog(self.settings).engine.pipelines

    def fluvial(self, *arguments: str) -> str:
        """Run a command to its end and return its stdout."""
        return self.commands.run(*arguments).out


@pytest.fixture(scope="module")
def deployment(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with separate_deployment(cluster_settings, "e2e") as separate:
        settings = configured(separate, worker={"checkpoint_seconds": 0.5})
        deployment = Deployment(settings, Commands(environment(settings), tmp_path_factory.mktemp("e2e")))
        deployment.fluvial("init")
        yield deployment


@pytest.fixture(autouse=True)
def _use_small_data_sets(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oracle needs many minutes for the complete data sets, so they need a second variable."""
    if not os.environ.get("FLUVIAL_TEST_COMPLETE_END_TO_END"):
        monkeypatch.delenv("FLUVIAL_TEST_DATA", raising=False)


def import_file(d: Deployment, topic: str, *arguments: str | Path, **fields: str) -> None:
    mappings = [x for field, column in fields.items() for x in ("--map", f"{field}={column}")]
    d.fluvial("import", topic, *map(str, arguments), *mappings, "--complete", "--rejected", ".")


def import_readings(d: Deployment) -> None:
    measures = ",".join(MICROCLIMATE_MEASURES)
    import_file(d, "iot.readings", microclimate(), "--melt", measures, sensor_id="site", event_time="date_time")
    import_file(
        d,
        "iot.readings",
        lorawan_frames(),
        "--melt",
        "decoded.payload.*",
        sensor_id="dev_eui",
        sequence="fcnt",
        event_time="reported_at",
    )


def import_posts(d: Deployment) -> None:
    post = {"author_id": "user", "network": "channel", "hashtags": "page", "text": "comment", "event_time": "time"}
    import_file(d, "social.posts", wikipedia_edits(), "--format", "ndjson", "--hash", "post_id=time,user,page", **post)


def differences(d: Deployment, pipeline: Pipeline) -> tuple[int, list[str]]:
    """Return the number of rows in a pipeline's table, and all cells that differ from the oracle."""
    plan = plan_topics(d.pipelines)[pipeline.source]
    upstream = 0
    if plan.upstream is not None:
        upstream = len(GroupProgress(d.settings.kafka).positions("nobody", [plan.upstream]))
    c = d.settings.cassandra
    table = read_table(c.contact_points.split(","), c.port, c.keyspace, pipeline.table.name)
    brokers = d.settings.kafka.brokers
    expected = []
    for partition in partitions_of(brokers, pipeline.source):
        records = list(read_partition(brokers, registry(d.settings.registry.url), pipeline.source, partition))
        live = run(pipeline, records, upstream_partitions=upstream, partition=partition, exhausted=True)
        if pipeline.is_repaired and (live.ledger.late or live.ledger.filtered):
            expected += with_origins(pipeline, batch_rows(pipeline, records, upstream_partitions=upstream), live, table)
        else:
            expected += live.rows
    return len(table), compare(pipeline, expected, table)


def with_origins(pipeline: Pipeline, rows: list[Row], live: OracleResult, table: list[Row]) -> Iterator[Row]:
    """Yield the rows of a batch query with the origin of their live rows, or of the later repair that the table has."""
    newest = as_table(pipeline, [*table, *live.rows])
    for row in rows:
        origin = newest.get(identity(pipeline, row), row)
        yield row | {name: origin[name] for name in ("final", "source_partition", "source_offset")}


def test_tables_match_the_oracle_after_worker_restarts(deployment: Deployment) -> None:
    progress, group = GroupProgress(deployment.settings.kafka), deployment.settings.worker.group
    topics = list(plan_topics(deployment.pipelines))

    def processed() -> int:
        return sum(max(p.committed, 0) for p in progress.positions(group, topics))

    faust = FLUVIAL.with_name("faust")
    faust_worker = (signal.SIGTERM, faust, "-A", "fluvial.stream_apps", "worker", "-l", "warn", "--without-web")
    # Each worker gets new data, because the first one may have processed everything before it stops.
    rounds = ((import_readings, faust_worker), (import_posts, (signal.SIGKILL, FLUVIAL, "worker")))
    for import_more, (stop_signal, program, *arguments) in rounds:
        import_more(deployment)
        before = processed()
        with deployment.commands.started(*arguments, program=program) as worker:
            until(lambda b=before: processed() > b or worker.poll() is not None, 300, "the worker commits offsets")
            assert worker.poll() is None
            worker.send_signal(stop_signal)
            assert worker.wait(120) == (0 if stop_signal == signal.SIGTERM else -stop_signal)
    deployment.fluvial("run", "--until-caught-up")
    for pipeline in deployment.pipelines:
        rows, differing = differences(deployment, pipeline)
        assert rows > 0, pipeline.name
        assert differing[:10] == [], f"{pipeline.name}: {len(differing)} differences"


def test_second_run_changes_nothing(deployment: Deployment) -> None:
    deployment.fluvial("run", "--until-caught-up")
    for pipeline in load_catalog(deployment.settings).select("trending_hour,author_sessions"):
        assert differences(deployment, pipeline)[1][:10] == []


def test_query_returns_results(deployment: Deployment) -> None:
    span = ("--from", "2020-01-01", "--to", "2020-01-02", "--format", "json")
    out = deployment.fluvial("query", "sensor_hour", "arc1045", "ambient_temperature", *span)
    rows = [json.loads(line) for line in out.splitlines()]
    assert len(rows) == 24
    assert all(r["final"] for r in rows)
