"""Every type of column keeps its values through storing, a restart, a backup and a restore, with few rows and with many."""

import asyncio
import json
import shutil
from datetime import UTC, datetime

import duckdb
import pyarrow as pa
import pytest

from fluvial import Fluvial
from fluvial.base.formats.avro.intervals import parse_interval
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from support.extreme_values import FLAT_VALUES, NESTED_VALUES, TWICE_NESTED_VALUES, choose_value
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

VALUES = FLAT_VALUES | NESTED_VALUES | TWICE_NESTED_VALUES
TYPES = {f"c{number}": sql_type for number, sql_type in enumerate(VALUES)}
[INTERVAL_COLUMN] = [name for name, sql_type in TYPES.items() if sql_type == "INTERVAL"]
COLUMNS = ", ".join(f"{name} {sql_type}" for name, sql_type in TYPES.items())
SQL = f"""
CREATE TABLE few (id BIGINT PRIMARY KEY, t TIMESTAMPTZ NOT NULL, {COLUMNS});
CREATE TABLE many (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL, {COLUMNS}) WITH (key = 'id', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW durations AS SELECT count(DISTINCT {INTERVAL_COLUMN}) AS durations, count(*) AS n FROM many;
"""
ROW_COUNTS = {"few": 8, "many": 300}
TIME = datetime(2024, 3, 30, tzinfo=UTC)


def list_rows(count):
    return [
        {"id": row, "t": TIME} | {name: choose_value(VALUES[sql_type], row) for name, sql_type in TYPES.items()}
        for row in range(count)
    ]


def publish(views, counts):
    async def publish_all():
        async with Fluvial(settings=views.settings) as app:
            for table, count in counts.items():
                await app.publish(views.catalog.tables[table].topic, list_rows(count))

    asyncio.run(publish_all())


def print_value(value):
    """Return a text that tells 0 from -0, in which NaN equals itself, and a whole decimal its integer."""
    if isinstance(value, pa.MonthDayNano):
        value = [value.months, value.days, value.nanoseconds // 1_000]
    return json.dumps(value, default=lambda item: int(item) if str(item).isdigit() else str(item))


def assert_all_values(views):
    for table, count in ROW_COUNTS.items():
        with StoredTableReader(views.settings, views.catalog, table) as reader:
            parts = [rows for partition in reader.read_checkpoints().values() for rows in partition.table.scan()]
        stored_rows = pa.concat_tables(parts).sort_by("id").to_pylist(maps_as_pydicts="strict")
        for stored, expected in zip(stored_rows, list_rows(count), strict=True):
            expected[INTERVAL_COLUMN] = expected[INTERVAL_COLUMN] and parse_interval(expected[INTERVAL_COLUMN])
            for name, sql_type in TYPES.items():
                assert print_value(stored[name]) == print_value(expected[name]), f"{sql_type} in {table}"
    assert views.read("durations").to_pylist() == [{"durations": len(VALUES["INTERVAL"]), "n": ROW_COUNTS["many"]}]


def assert_readable_by_duckdb(table_folder, count):
    lists = table_folder.glob("*/_lists/*.json")
    files = [str(path.parents[1] / name) for path in lists for name in json.loads(path.read_text())["files"]]
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.execute("CREATE TABLE stored AS FROM read_parquet(?, union_by_name = true)", [files])
        assert database.execute("SELECT sum(__sign) FROM stored").fetchone() == (count,)
        query = f"""SELECT (to_months(took.months) + to_days(took.days) + to_microseconds(took.microseconds))::VARCHAR
            FROM (SELECT {INTERVAL_COLUMN} AS took FROM stored WHERE id = 1)"""
        assert database.execute(query).fetchone() == ("1 month -2 days 00:00:00.000003",)


@pytest.mark.trial
def test_all_types_survive_a_restart_and_a_restore(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, SQL) as views:
        run = views.commands.run
        for counts in ({"few": 1, "many": 200}, ROW_COUNTS):
            publish(views, counts)
            views.catch_up()
            views.expire([table.topic for table in views.catalog.tables.values()])
        assert_all_values(views)

        run("storage", "backup", "backup")
        assert list(tmp_path.glob("backup/tables/few/*/_lists/*-recent-*.parquet"))
        assert list(tmp_path.glob("backup/tables/many/*/*.parquet"))
        for table, count in ROW_COUNTS.items():
            assert_readable_by_duckdb(tmp_path / "backup" / "tables" / table, count)

        delete_checkpoints(views.settings, list(views.catalog.plans()))
        shutil.rmtree(tmp_path / "storage")
        run("storage", "restore", "backup", "--yes")
        run("apply", "--yes")
        assert_all_values(views)
