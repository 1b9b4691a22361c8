"""``POST /v1/sql`` and ``fluvial sql``."""

import asyncio
import io
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.base.web.keys import Grant
from fluvial.serving.api.app import api_app
from fluvial.settings import Settings
from support.api import api_client
from support.commands import Commands, environment
from support.sql_tables import sql_api

GRANTS = {"all": Grant("analysts", tables=("all-views",)), "a": Grant("tenant", prefix="a/", tables=("all-views",))}
TYPES = """SELECT 'a"b' AS "t""ext", sum(2::BIGINT) AS n, 1.5 AS n, 'nan'::DOUBLE AS nan, true AS b, DATE '2026-03-01' AS d,
    TIMESTAMPTZ '2026-03-01 12:00Z' AS t, TIMESTAMP '2026-03-01 12:00:00.000001' AS local, ['x'] AS l, INTERVAL 1 DAY AS i"""
PLAIN = [
    'a"b',
    2,
    1.5,
    None,
    True,
    "2026-03-01",
    "2026-03-01T13:00:00+01:00",
    "2026-03-01T12:00:00.000001",
    ["x"],
    "1 day",
]


@pytest.fixture
def app(database, store):
    with ThreadPoolExecutor(2) as pool:
        yield api_app(sql_api(database, store, GRANTS, pool))


@pytest.fixture
async def post(app):
    async with api_client(app) as http:
        yield lambda sql, key="all", **more: http.post(
            "/v1/sql", json={"sql": sql, **more}, headers={"Authorization": f"Bearer {key}"}
        )


async def test_json_has_types_rows_and_the_zone(post):
    answer = (await post(TYPES, zone="Europe/Berlin")).json()
    assert [(c["name"], c["type"]) for c in answer.pop("columns")] == [
        *[('t"ext', "text"), ("n", "integer"), ("n_1", "number"), ("nan", "number"), ("b", "boolean"), ("d", "date")],
        *[("t", "timestamp"), ("local", "timestamp"), ("l", "list"), ("i", "text")],
    ]
    assert answer == {"rows": [PLAIN], "truncated": False, "zone": "Europe/Berlin"}


@pytest.mark.parametrize(("count", "limit", "rows"), [(0, None, 0), (50, None, 50), (51, None, 50), (200, 199, 199)])
async def test_json_says_when_it_is_truncated(post, count, limit, rows):
    answer = (await post(f"FROM range({count})", limit=limit)).json()
    assert (answer["rows"], answer["truncated"]) == ([[n] for n in range(rows)], rows < count)


async def test_other_formats_have_all_rows(post):
    assert len((await post("FROM range(30000)", format="ndjson")).text.splitlines()) == 30_000
    assert (await post(TYPES, format="csv")).text.startswith('"t""ext","n","n_1",')
    assert (await post("SELECT '=1+1' AS f", format="spreadsheet")).text == '"f"\n"\'=1+1"\n'
    exact = pa.ipc.open_stream((await post(TYPES, format="arrow")).content).read_all()
    assert (exact["n"].type, exact["n_1"].to_pylist()) == (pa.int64(), [Decimal("1.5")])


async def test_values_can_be_texts(post):
    sql = f"SELECT {2**62 + 1} AS n, 1.50 AS d, ['nan'::DOUBLE, '-inf', NULL] AS l"
    answer = (await post(sql, values="text")).json()
    assert answer["rows"] == [[str(2**62 + 1), "1.50", ["nan", "-inf", None]]]
    assert [(c["type"], c.get("item")) for c in answer["columns"]] == [
        ("integer", None),
        ("decimal", None),
        ("list", "number"),
    ]
    assert json.loads((await post(sql, values="text", format="ndjson")).text)["d"] == "1.50"


async def test_long_numbers_are_exact_or_refused(post):
    digits = "12345678901234567890.01"
    for form in ("json", "ndjson", "csv", "spreadsheet"):
        assert digits in (await post(f"SELECT {digits} AS total", format=form)).text
    assert (await post(f"SELECT {digits} AS total")).json()["columns"] == [{"name": "total", "type": "number"}]
    assert "out of range" in (await post(f"SELECT {2**63}::HUGEINT")).text


async def test_a_prefix_applies(post):
    assert (await post("SELECT DISTINCT sensor_id FROM sensor_hour ORDER BY 1", "a")).json()["rows"] == [
        ["a/1"],
        ["a/2"],
    ]


@pytest.mark.parametrize(
    ("statement", "more", "status", "kind"),
    [
        ("SELECT 1", {"key": "wrong"}, 401, "unauthenticated"),
        ("FROM site_day", {"key": "a"}, 403, "forbidden"),
        ("FROM nothing", {}, 404, "unknown-table"),
        ("DROP TABLE sensor_hour", {}, 400, "bad-sql"),
        ("SELECT 1", {"zone": "Mars"}, 400, "bad-sql"),
        ("SELECT 1", {"limit": 201}, 400, "too-much"),
        ("SELECT 1", {"limit": "1"}, 400, "bad-parameter"),
        ("SELECT 1", {"rows": 1}, 400, "unknown-parameter"),
        (" " * 2**20, {}, 400, "too-much"),
    ],
    ids=range(9),
)
async def test_problems(post, statement, more, status, kind):
    response = await post(statement, **more)
    assert (response.status_code, response.json()["type"]) == (status, f"urn:fluvial:problem:{kind}")


async def test_a_refusal_has_the_limit_that_allows_the_statement(post):
    refusal = (await post("SELECT max(mean) FROM sensor_minute", max_read=5)).json()
    assert refusal["next"].endswith(f'allow it with "max_read": {refusal["estimate"]}')
    assert (await post("SELECT max(mean) FROM sensor_minute", max_read=refusal["estimate"])).status_code == 200


async def test_only_json_is_posted(app):
    async with api_client(app) as http:
        http.headers["Authorization"] = "Bearer all"
        from_a_form = await http.post("/v1/sql", content='{"sql": "SELECT 1"}', headers={"Content-Type": "text/plain"})
        assert from_a_form.json()["where"] == "Content-Type"
        assert (
            await http.post("/v1/sql", content="{", headers={"Content-Type": "application/json"})
        ).status_code == 400
        assert (await http.get("/v1/sql")).headers["Allow"] == "POST"


async def test_a_statement_ends_when_its_client_disconnects(app, database):
    body = json.dumps({"sql": "SELECT sum(hash(a.range, b.range) % 2) FROM range(10000000) a, range(10000000) b"})
    messages, sent = [{"type": "http.request", "body": body.encode()}], []

    async def wait_until_busy_is(expected):
        async with asyncio.timeout(60):
            while bool(database._sandboxes._busy) != expected:  # noqa: ASYNC110 (another thread changes it)
                await asyncio.sleep(0.01)

    async def receive():
        if messages:
            return messages.pop()
        await wait_until_busy_is(True)
        return {"type": "http.disconnect"}

    async def send(message):
        sent.append(message)

    headers = [(b"content-type", b"application/json"), (b"authorization", b"Bearer all")]
    await app(
        {"type": "http", "method": "POST", "path": "/v1/sql", "query_string": b"", "headers": headers}, receive, send
    )
    await wait_until_busy_is(False)
    assert sent[0]["status"] == 499


@pytest.fixture
def commands(database, monkeypatch, tmp_path):
    monkeypatch.setattr("fluvial.serving.sql.connect", lambda *_: nullcontext(database))
    # That database has its sandbox, so another one would only be started and killed.
    monkeypatch.setattr("fluvial.serving.sandbox_start.starting_sandbox_early", nullcontext)
    return Commands(environment(Settings()), tmp_path)


@pytest.mark.slow
def test_the_command_has_the_formats_of_query(commands):
    days = "SELECT window_start, used FROM meter_day ORDER BY 1 LIMIT 1"
    assert commands.run("sql", days).out == "window_start               used\n2026-03-27T00:00:00+01:00     1\n"
    assert commands.run("sql", days, "--format", "csv", "--zone", "UTC").out.endswith('"2026-03-26T23:00:00.000Z",1\n')
    row = json.loads(commands.run("sql", TYPES, "--format", "json", "--zone", "Europe/Berlin").out)
    assert list(row.values()) == [*PLAIN[:6], "2026-03-01T13:00:00.000+01:00", *PLAIN[7:]]
    assert (
        commands.run("sql", "FROM range(30000)", "-o", "rows.parquet").err == "30,000 rows written to rows.parquet.\n"
    )
    assert len(pq.read_table(commands.folder / "rows.parquet")) == 30_000
    assert "allow it with --max-read " in commands.run("sql", "FROM sensor_minute", "--max-read", "5", code=1).err
    assert "use --format csv" in commands.run("sql", "FROM range(100001)", code=1).err


def test_a_failed_statement_leaves_no_file(commands):
    commands.run("sql", "SELECT if(range < 500000, range, error('no')) FROM range(600000)", "-o", "rows.csv", code=1)
    assert list(commands.folder.iterdir()) == []


def test_a_statement_can_be_piped_in(commands, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("SELECT 1 AS n;\n"))
    assert commands.run("sql", "--format", "csv").out == '"n"\n1\n'


def test_the_prompt_continues_after_an_error(commands, monkeypatch):
    terminal = io.StringIO("SELECT nothing;\n\nSELECT\n41 + 1 AS n;\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    printed = commands.run("sql")
    assert printed.out.endswith("sql> sql> sql> ...>  n\n42\nsql> ")
    assert 'Referenced column "nothing"' in printed.err


FORMULA_AS_NAME = 'SELECT 1 AS "=1+1", 2 AS "a,b"'
ESCAPED_NAME = '"\'=1+1","a,b"\n1,2\n'


async def test_the_route_escapes_the_header_of_a_spreadsheet(post):
    assert (await post(FORMULA_AS_NAME, format="spreadsheet")).text == ESCAPED_NAME


def test_the_command_escapes_the_header_of_a_spreadsheet(commands):
    assert commands.run("sql", FORMULA_AS_NAME, "--format", "spreadsheet").out == ESCAPED_NAME


@pytest.mark.parametrize("options", [("-o", "x.xlsx"), ("-o", "x.ODS", "--format", "spreadsheet")])
def test_no_text_is_written_under_the_name_of_a_workbook(commands, options):
    assert "--format spreadsheet --output x.csv" in commands.run("sql", "SELECT 1", *options, code=1).err
    assert list(commands.folder.iterdir()) == []


async def test_large_json_arrives_complete(post):
    rows = (await post("SELECT string_agg(md5(range::VARCHAR), '') FROM range(20000)")).json()["rows"]
    assert len(rows[0][0]) == 32 * 20_000


@pytest.mark.parametrize("statement", ["SELECT 'é🌊',\n  nope", "SELECT 'é🌊' FROM nope", "SELECT 'é🌊' AS a nope"])
async def test_a_problem_has_the_position_of_its_cause(post, statement):
    assert (await post(statement)).json()["position"] == statement.index("nope")
