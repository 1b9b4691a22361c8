"""The guide to backfills works as shown beside live traffic, and an imported archive equals the table that it came from."""

import json
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from support.commands import stop
from support.markdown import DOCS, Command, File, Section, list_blocks, steps, tutorial_views
from support.other_systems import SourceTopic, source_topic
from support.programs import FLUVIAL
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, ViewDeployment, deployed_views

pytestmark = [pytest.mark.extended, pytest.mark.integration]

GUIDE = DOCS / "backfills.md"
LIVE_START = datetime(2026, 6, 1, tzinfo=UTC)
LIVE_INTERVAL_SECONDS = 0.5


def reading(meter, time, power):
    return {"meter": meter, "event_time": datetime.fromisoformat(time).replace(tzinfo=UTC), "power": power}


GRID_READINGS = [reading("m2", "2026-01-31", 1.0), reading("m2", "2026-02-01", 2.0), reading("m2", "2026-02-02", 3.0)]
# What the tutorial and the guide leave in the tables, apart from the live traffic.
READINGS = [
    reading("m1", "2026-03-01 10:00", 2.5),
    reading("m2", "2026-03-01 11:00", 9.5),
    reading("m1", "2026-03-01 08:00", 4.5),
    reading("m1", "2026-02-27 10:00", 1.5),
    reading("m1", "2026-02-28 10:00", 2.5),
    *GRID_READINGS[1:],
]
METERS = [{"meter": meter, "changed": LIVE_START, "building": "school"} for meter in ("m1", "m2")]


def send_grid_readings(source: SourceTopic) -> None:
    producer = source.producer()
    for row in GRID_READINGS:
        time = row["event_time"]
        value = json.dumps(row | {"event_time": time.isoformat()})
        producer.produce(source.name, value, partition=0, timestamp=int(time.timestamp() * 1000))
    assert producer.flush(60) == 0


@contextmanager
def live_traffic(views: ViewDeployment) -> Iterator[None]:
    """Publish readings while the block runs. They go to the reference too."""
    is_done = threading.Event()

    def publish_until_done() -> None:
        time = LIVE_START
        while not is_done.wait(LIVE_INTERVAL_SECONDS):
            time += timedelta(hours=5)
            views.publish("readings", [{"meter": "m1", "event_time": time, "power": float(time.hour)}])

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish_until_done)
        try:
            yield
        finally:
            is_done.set()
        publishing.result()


def test_guide_gives_the_rows_of_sql_beside_live_traffic(cluster_settings, tmp_path):
    settings = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    topic_options = {"message_timestamp_type": "CreateTime", "retention_ms": "-1"}
    with (
        deployed_views(settings, tmp_path, tutorial_views().text, partitions=DEFAULT_PARTITIONS) as views,
        source_topic(settings.kafka, 2, **topic_options) as source,
    ):
        commands = views.commands
        environment = {**commands.environment, "PATH": f"{FLUVIAL.parent}{os.pathsep}{os.environ['PATH']}"}
        # The live traffic must not read the file while the test edits it.
        views.load_current_catalog = lambda: views.catalog

        def follow(*guide_steps: File | Command) -> None:
            for step in guide_steps:
                if isinstance(step, File):
                    step.write(tmp_path)
                    continue
                prefix = views.settings.kafka.topic_prefix
                replace(step, line=step.line.replace("topic=", f"topic={prefix}")).run(tmp_path, environment)

        def declare(heading: str) -> Iterator[File | Command]:
            [sql] = list_blocks(Section(GUIDE, heading), "sql")
            with (tmp_path / "views.sql").open("a") as file:
                file.write(sql.replace("grid.power", source.name))
            return steps(Section(GUIDE, heading))

        send_grid_readings(source)
        for step in steps(DOCS / "getting-started.md"):
            if isinstance(step, File):
                step.write(tmp_path)
            elif step.line.startswith("fluvial import"):
                commands.run(*step.line.removesuffix("--wait").split()[1:])

        with live_traffic(views), commands.started("run") as service:
            follow(*steps(Section(GUIDE, "Backfill from files")))
            follow(*steps(Section(GUIDE, "Correct events")))
            follow(*steps(Section(GUIDE, "Take back an import")))
            follow(*declare("Backfill from another topic"))
            follow(*steps(Section(GUIDE, "Backfill from an archive")))
            follow(*declare("Replay beside live traffic"))
            stop(service)

        views.catch_up()
        views.reference.add_records("readings", pa.Table.from_pylist(READINGS))
        views.reference.add_records("meters", pa.Table.from_pylist(METERS))
        assert views.differences() == {}


TABLES = """
CREATE TABLE visits{suffix} (person VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, {columns})
WITH (key = 'person', time = 'seen', identity = 'person, seen'{options});
CREATE TABLE people{suffix} (person VARCHAR PRIMARY KEY, changed BIGINT NOT NULL, {columns})
WITH (version = 'changed'{options});
"""


def test_imported_archive_equals_its_tables_after_edits_deletions_and_an_erasure(cluster_settings, tmp_path):
    def declare(columns: str, options: str = "", suffixes: tuple[str, ...] = ("",)) -> str:
        sql = "".join(TABLES.format(suffix=suffix, columns=columns, options=options) for suffix in suffixes)
        (tmp_path / "views.sql").write_text(sql)
        return sql

    def read_rows(table: str) -> list[str]:
        return run("sql", f"FROM {table} ORDER BY ALL", "--format", "json").out.splitlines()

    people = ["NA", "e\u0301", "erased", "deleted"]
    visits = ", ".join(f"('{person}', '2026-03-01 10:00:00.123456', 1, 'old')" for person in people)
    versions = ", ".join(f"('{person}', {number}, {number}, 'old')" for person in people for number in (2, 1))
    with deployed_views(cluster_settings, tmp_path, declare("n INTEGER, note VARCHAR")) as views:
        run = views.commands.run
        prefix = views.settings.kafka.topic_prefix
        run("sql", f"INSERT INTO visits VALUES {visits}, {visits}; INSERT INTO people VALUES {versions}")
        run("sql", "DELETE FROM visits WHERE person = 'deleted'; DELETE FROM people WHERE person = 'deleted'")
        run("sql", "INSERT INTO people VALUES ('NA', 3, -1, 'old')")
        views.catch_up()
        rename = ", renamed_from = {'m': 'n'}"
        declare("m BIGINT CHECK (m > 0)", rename)
        run("apply", "--yes")
        final_columns = "m BIGINT CHECK (m > 0), note VARCHAR DEFAULT 'none'"
        declare(final_columns, rename)
        run("apply", "--yes")
        run("sql", "INSERT INTO visits VALUES ('NA', '2026-03-02', 2, 'new')")
        run("archive", "visits", "people", "--to", "archive")
        views.catch_up()
        run("erase", "--key", "person=erased", "--yes")

        declare(final_columns, rename, suffixes=("", "_again"))
        run("apply", "--yes")
        for table, count, code in (("visits", 3, 0), ("people", 1, 3)):  # one version breaks the later check
            folder = f"archive/topic={prefix}{table}"
            assert "Nothing was published" in run("import", f"{table}_again", folder, "--dry-run", code=code).out
            assert "Note" not in run("import", f"{table}_again", folder, code=code).out
            assert read_rows(f"{table}_again") == read_rows(table)
            assert len(read_rows(table)) == count

        assert "would undo later changes" in run("import", "people", "archive", code=1).err
        assert "imported unchanged" in run("import", "visits", "archive", "--null", "NA", code=2).err
        assert "CREATE TABLE" not in run("import", "undeclared", "archive", code=1).err
        run("archive", "visits", "--to", "half", "--partitions", "1")
        assert "visits[0], so rows may be missing" in run("import", "visits", "half", "--dry-run", code=None).out
        run("sql", "DELETE FROM visits WHERE m = 2")
        assert "the DELETE of 1 event at" in run("import", "visits", "archive", "--dry-run").out
