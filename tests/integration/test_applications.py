"""Four applications as a new user would write them, in one deployment. A plain DuckDB computes the expected rows."""

import gzip
import json
import random
import re
import runpy
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import duckdb
import httpx
import pyarrow as pa
import pytest

from fluvial.stream_apps.views.audit.reference import compare_rows, list_rows
from support.gateway_process import GatewayProcess
from support.real_data import lorawan_frames, smart_home
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

DATA = Path(__file__).parents[1] / "data"
FUNCTIONS = DATA / "applications" / "functions.py"
SQL = "\n".join(path.read_text() for path in sorted((DATA / "applications").glob("*.sql")))
SELECTS = dict(re.findall(r"CREATE MATERIALIZED VIEW (\w+)(?: WITH \(.*?\))? AS\s(.*?);\n", SQL, re.DOTALL))
UPLINKS_PER_REQUEST = 1_000
WINDOW_MACROS = """
CREATE MACRO tumble(source, moment, size) AS TABLE
SELECT *, time_bucket(size, moment) AS window_start, window_start + size AS window_end FROM query_table(source);

CREATE MACRO hop(source, moment, size, step) AS TABLE
SELECT *, window_start + size AS window_end FROM (
  SELECT *, unnest(generate_series(time_bucket(step, moment) - size + step, moment, step)) AS window_start
  FROM query_table(source));
"""


@pytest.fixture(scope="module")
def database():
    functions = runpy.run_path(str(FUNCTIONS))
    with duckdb.connect() as database:
        database.execute("SET TimeZone = 'UTC'")
        database.execute(WINDOW_MACROS)
        database.create_function("sentiment", lambda body: functions["sentiment"](body), ["VARCHAR"], "DOUBLE")
        database.create_function("anomaly_score", lambda z: functions["anomaly_score"](z), ["DOUBLE"], "DOUBLE")
        yield database


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory, database):
    folder = tmp_path_factory.mktemp("applications")
    with deployed_views(cluster_settings, folder, SQL, str(FUNCTIONS)) as views:
        post_uplinks(views, database, folder)
        import_home(views, database)
        publish(views, database, "tweets", draw_tweets())
        publish(views, database, "card_payments", draw_payments())
        database.execute("CREATE TABLE bans (author VARCHAR); CREATE TABLE blocked_words (word VARCHAR)")
        views.catch_up()
        write(
            views,
            database,
            "INSERT INTO bans VALUES ('author-1'), ('author-2')",
            "DELETE FROM bans WHERE author = 'author-2'",
            "INSERT INTO blocked_words VALUES ('hate')",
            "DELETE FROM tweets WHERE id % 7 = 0",
        )
        views.catch_up()
        for name, select in SELECTS.items():
            database.execute(f"CREATE TABLE {name} AS FROM ({select})")
        yield views


def post_uplinks(views, database, folder):
    with gzip.open(lorawan_frames(), "rt") as file:
        lines = file.readlines()
    with closing(GatewayProcess(views.settings, folder)) as gateway:
        headers = {"Authorization": f"Bearer {gateway.keys.add('network', ('uplinks',))}"}
        headers["Content-Type"] = "application/x-ndjson"
        gateway.start()
        for first in range(0, len(lines), UPLINKS_PER_REQUEST):
            batch = lines[first : first + UPLINKS_PER_REQUEST]
            url = f"{gateway.http_url}/v1/topics/uplinks/events"
            response = httpx.post(url, content="".join(batch), headers=headers, timeout=120)
            assert response.json() == {"accepted": len(batch), "rejected": []}
    # As compact as the gateway stores JSON, so that the texts can be compared.
    documents = [json.dumps(json.loads(line), separators=(",", ":")) for line in lines]
    database.register("posted", pa.table({"number": range(len(lines)), "body": documents}))
    database.execute("""
        CREATE TABLE uplinks AS
        SELECT DISTINCT ON (dev_eui, fcnt, reported_at)
          body->>'dev_eui' AS dev_eui, body->>'name' AS name, (body->>'fcnt')::BIGINT AS fcnt,
          epoch_ms((body->>'reported_at')::BIGINT)::TIMESTAMPTZ AS reported_at,
          from_json(body->'hotspots', '[{"name": "VARCHAR", "rssi": "DOUBLE", "snr": "DOUBLE"}]') AS hotspots,
          (body->>'decoded')::JSON AS decoded
        FROM posted ORDER BY number""")


def import_home(views, database):
    views.commands.run("import", "home", str(smart_home()))
    database.execute("CREATE TABLE lines AS FROM read_csv(?, types = {'value': 'DOUBLE'})", [str(smart_home())])
    database.execute("""
        CREATE TABLE home AS
        SELECT DISTINCT ON (series, unix_time) series, to_timestamp(unix_time) AS unix_time, value
        FROM lines ORDER BY rowid""")


def publish(views, database, table, rows):
    views.publish(table, rows)
    database.from_arrow(pa.Table.from_pylist(rows)).create(table)


def write(views, database, *statements):
    for statement in statements:
        views.commands.run("sql", statement)
        database.execute(statement)


def draw_time(rng, recent, old):
    """Return a time from one of two ranges of minutes ago. The bounds of now() stay between them while the test runs."""
    minutes = rng.uniform(*rng.choice([recent, old]))
    return (datetime.now(UTC) - timedelta(minutes=minutes)).replace(microsecond=0)


def draw_tweets():
    rng = random.Random(1)
    texts = (DATA / "feeds" / "tweets.txt").read_text().splitlines()
    return [
        {
            "id": number,
            "author": f"author-{rng.randrange(20)}",
            "body": f"{text} #tag{int(rng.expovariate(0.2))}",
            "created_at": draw_time(rng, (0, 10), (70, 300)),
        }
        for number, text in enumerate(texts)
    ]


def draw_payments():
    rng = random.Random(2)
    return [
        {
            "payment_id": f"payment-{number}",
            "card": f"card-{rng.randrange(25)}",
            "amount": Decimal(rng.randrange(100, 99_999)).scaleb(-2),
            "country": rng.choice(["DE"] * 8 + ["FR", "ES"]),
            "ts": draw_time(rng, (0, 600), (1_500, 80_000)),
        }
        for number in range(1_500)
    ]


def list_comparable_rows(rows):
    """Return the rows with sorted countries: SQL leaves the order of ``array_agg(DISTINCT …)`` open."""
    if "countries" in rows.column_names:
        countries = pa.array(map(sorted, rows["countries"].to_pylist()))
        rows = rows.drop_columns("countries").append_column("countries", countries)
    return list_rows(rows)


def test_each_view_equals_duckdb(views, database):
    assert set(SELECTS) == {view.name for view in views.catalog.views}
    for name in SELECTS:
        expected = database.table(name).to_arrow_table()
        difference = compare_rows(list_comparable_rows(expected), list_comparable_rows(views.read(name)))
        assert len(expected), name
        assert not difference, f"{name}: {difference}"


def test_plain_cql_reads_the_latest_frames_a_day_and_the_top_ten(views, database):
    [(device, day)] = database.sql("SELECT dev_eui, day FROM telemetry_day ORDER BY ALL LIMIT 1").fetchall()
    latest = f"SELECT fcnt FROM frames WHERE dev_eui = '{device}'"
    of_day = f"SELECT measure FROM telemetry_day WHERE dev_eui = '{device}' AND day = '{day}'"
    top = "SELECT tag, uses FROM top_tags"
    for cql, sql in [
        (f"{latest} LIMIT 20", f"{latest} ORDER BY reported_at DESC LIMIT 20"),
        (of_day, f"{of_day} ORDER BY measure"),
        (top, f"{top} ORDER BY uses DESC, tag"),
    ]:
        assert list(map(tuple, views.session.execute(cql))) == database.sql(sql).fetchall()
