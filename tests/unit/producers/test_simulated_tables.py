"""Simulated events are valid for any declared table, and plausible enough that its views have rows."""

import json
from datetime import datetime
from pathlib import Path
from random import Random

import duckdb
import numpy as np
import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import longs
from fluvial.cli.simulate import _choose_kind
from fluvial.errors import FluvialError
from fluvial.producers.event_topics import event_topic
from fluvial.producers.gateway.validation import EventValidator
from fluvial.producers.simulated_tables.stream import NumberedEvents, SimulatedTables
from fluvial.producers.simulation import SimulationError
from fluvial.services.table_simulation import find_tables, list_joined_tables, list_writable_tables
from fluvial.stream_apps.plan.graph import Catalog
from support import built_in_topics
from support.markdown import tutorial_views

ROOT = Path(__file__).parents[3]
SQL_FILES = [*sorted(ROOT.glob("examples/*/views.sql")), *sorted(ROOT.glob("tests/cases/*.sql"))]
START_MS = 1_780_000_000_000
NOW_MS = START_MS + 3_600_000

KEY_TYPES = (
    "VARCHAR", "UUID", "BOOLEAN", "TINYINT", "UTINYINT", "SMALLINT", "USMALLINT", "INTEGER", "UINTEGER", "BIGINT", "UBIGINT",
    "HUGEINT", "DECIMAL(4, 2)", "DECIMAL(3, 3)", "DECIMAL(38, 10)", "FLOAT", "DOUBLE", "BLOB", "DATE", "TIME",
    "TIMESTAMP", "TIMESTAMPTZ",
)  # fmt: skip
ENUM = "ENUM('low', 'it''s high')"
NAMES = (
    "id", "device", "customer_id", "order_id", "price", "lat", "celsius", "email", "status", "site", "ended", "birthday",
    "odometer", "rssi", "sequence", "x", "Name", "tags",
)  # fmt: skip
CHECKS = {
    "VARCHAR": [
        "{} IN ('a', 'b')", "{} LIKE 'x_y%'", "length({}) = 3", "{} ~ '[A-Z]{{2}}-\\d{{4}}'",
        "contains({}, '@')", "{} <> ''", "{0} = upper({0})",
    ],
    "INTEGER": ["{} BETWEEN 1000 AND 1005", "{} < 0", "{} % 5 = 0", "{} IN (200, 404)"],
    "DOUBLE": ["{0} > 0 AND {0} < 0.01", "{} > 1e9", "{} <= -273.15"],
    "DECIMAL(4, 2)": ["{} BETWEEN 0 AND 1"],
    "DATE": ["{} < '2000-01-01'", "{} > DATE '2040-01-01'"],
    "BOOLEAN": ["{}"],
    ENUM: ["{} <> 'low'"],
}  # fmt: skip
DEFAULTS = {"VARCHAR": "'a'", "INTEGER": "200", "BOOLEAN": "true"}

SHOP = """
CREATE TABLE customers (id INTEGER PRIMARY KEY, country VARCHAR);
CREATE TABLE orders (id BIGINT PRIMARY KEY, buyer BIGINT, status VARCHAR, changed BIGINT NOT NULL) WITH (version = 'changed');
CREATE TABLE items (line UUID, order_id BIGINT, price DECIMAL(8, 2), t TIMESTAMPTZ NOT NULL) WITH (time = 't', identity = 'line');
CREATE MATERIALIZED VIEW paid AS
SELECT country, sum(price) AS total FROM items JOIN orders o ON order_id = o.id JOIN customers c ON c.id = o.buyer
WHERE status = 'paid' GROUP BY ALL;
"""


def declare(sql):
    return Catalog([Declaration.from_sql(sql)])


def simulate(catalog, numbers, *, start_ms=START_MS, seed=1):
    """Return the rows of all tables, after checking that the gateway and the workers accept them."""
    simulation = SimulatedTables(catalog, list_writable_tables(catalog), NumberedEvents(seed, 5, start_ms, 10))
    rows_by_table = {}
    for table, rows in simulation.make_rows({"number": longs(np.array(numbers))}):
        topic = event_topic(catalog, table.topic)
        validator = EventValidator(
            topic.topic, topic.schema, key=topic.key, event_time=topic.event_time, not_empty=topic.not_empty,
            encoder=Encoder(topic.schema, 1), decoder=Decoder(topic.schema, StaticSchemas({1: topic.schema})),
            max_ahead_ms=0,
        )  # fmt: skip
        batch = validator.from_objects(json.loads(json.dumps(rows)), NOW_MS)
        assert batch.rejected == ()
        assert validator.from_framed(batch.values, NOW_MS).accepted == len(rows)
        rows_by_table[table.name] = rows
    return rows_by_table


def draw_type(random, depth=0):
    if depth < 2 and random.random() < 0.2:
        shape = random.choice(["{}[]", "MAP(VARCHAR, {})", "STRUCT(lat DOUBLE, b {})"])
        return shape.format(draw_type(random, depth + 1))
    return random.choice(
        [*KEY_TYPES, "JSON", *(() if depth else (*CHECKS, *CHECKS, "INTERVAL", "TIMESTAMPTZ(3)", "TIME(0)"))]
    )


def draw_table(random, name):
    first, second, *others = random.sample(NAMES, 7)
    columns = [f"{key} {random.choice([*KEY_TYPES, ENUM])} NOT NULL" for key in (first, second)]
    for other in others:
        sql_type = draw_type(random)
        columns.append(f"{other} {sql_type}{random.choice(['', ' NOT NULL'])}")
        if sql_type in CHECKS and random.random() < 0.7:
            columns[-1] += f" CHECK ({random.choice(CHECKS[sql_type]).format(other)})"
        elif sql_type in DEFAULTS:
            columns[-1] += f" DEFAULT {DEFAULTS[sql_type]}"
    time = f"t {random.choice(['TIMESTAMPTZ', 'TIMESTAMP', 'TIMESTAMP(0)', 'DATE'])} NOT NULL"
    ending, options = random.choice(
        [
            (time, f"key = '{first}'"),
            (time, f"time = 't', key = '{first}', identity = '{first}, t'"),
            (time, f"time = 't', identity = '{first}, {second}'"),
            (f"{time}, until TIMESTAMP NOT NULL CHECK (until < t)", "time = 't'"),
            (f"gone BOOLEAN, PRIMARY KEY ({first})", "deleted = 'gone'"),
            (f"v {random.choice(KEY_TYPES)} NOT NULL, PRIMARY KEY ({first}, {second})", "version = 'v'"),
        ]
    )
    return f"CREATE TABLE {name} ({', '.join(columns)}, {ending}) WITH ({options});\n"


@pytest.mark.parametrize("seed", range(10))
def test_events_of_random_tables_are_valid(seed):
    random = Random(seed)
    sql = "".join(draw_table(random, name) for name in ("customers", "orders", "third", "fourth"))
    print(sql)
    assert len(simulate(declare(sql), range(80), seed=seed)) == 4


@pytest.mark.parametrize("path", SQL_FILES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_events_of_the_examples_and_the_cases_are_valid(path):
    statements = "\n".join(line for line in path.read_text().splitlines() if not line.startswith("--")).split(";")
    tables = [statement for statement in statements if statement.strip().startswith(("CREATE TABLE", "CREATE TYPE"))]
    catalog = declare(";".join(tables) + ";")
    assert simulate(catalog, range(200)).keys() == catalog.tables.keys()


def test_joins_match_and_filters_pass_rows():
    catalog = declare(SHOP)
    database = duckdb.connect()
    for name, rows in simulate(catalog, range(300)).items():
        database.execute(f"CREATE TABLE {name} AS SELECT unnest($rows, recursive := true)", {"rows": rows})
    assert database.sql("FROM items ANTI JOIN orders ON order_id = id").fetchall() == []
    assert database.sql("FROM orders o ANTI JOIN customers c ON c.id = buyer").fetchall() == []
    assert database.sql("SELECT count(DISTINCT id), min(id) FROM customers").fetchall() == [(5, 900_001)]
    assert database.sql("SELECT count(DISTINCT line) = count(*) FROM items").fetchall() == [(True,)]
    assert database.sql("SELECT DISTINCT status = 'paid' FROM orders ORDER BY ALL").fetchall() == [(False,), (True,)]
    [(orders, versions)] = database.sql("SELECT count(DISTINCT id), count(DISTINCT changed) FROM orders").fetchall()
    assert 5 < orders < versions


def test_keys_recur_attributes_stay_and_measures_drift():
    rows = simulate(declare(tutorial_views().text), range(2_000))
    meters = {f"sim-meter-{number}" for number in range(1, 6)}
    assert {row["meter"] for row in rows["readings"]} == {row["meter"] for row in rows["meters"]} == meters
    assert len({(row["meter"], row["building"]) for row in rows["meters"]}) == len(meters)
    assert len(rows["readings"]) > 5 * len(rows["meters"])
    powers = np.array([row["power"] for row in rows["readings"] if row["meter"] == "sim-meter-1"])
    assert 0 < powers.min() < powers.max() < 15
    assert np.corrcoef(powers[1:], powers[:-1])[0, 1] > 0.5
    last_time = datetime.fromisoformat(rows["readings"][-1]["event_time"])
    assert last_time.timestamp() == pytest.approx(START_MS / 1_000 + 200, abs=1, rel=0)


def test_event_depends_on_its_number_but_not_on_its_batch():
    catalog = declare(
        "CREATE TABLE t (k VARCHAR CHECK (length(k) = 4), n INTEGER NOT NULL CHECK (n < 0)) WITH (key = 'k');"
    )
    rows = simulate(catalog, range(30))["t"]
    assert simulate(catalog, [17, 17, 3])["t"] == [rows[17], rows[17], rows[3]]
    assert len({row["k"] for row in rows}) == 5


def test_each_key_counts_its_events():
    rows = simulate(declare("CREATE TABLE t (k VARCHAR, sequence BIGINT) WITH (key = 'k');"), range(15))["t"]
    assert [row["sequence"] for row in rows if row["k"] == rows[0]["k"]] == [0, 1, 2]


def test_later_simulation_repeats_no_identity():
    first, later = (simulate(declare(SHOP), range(60), start_ms=START_MS + ms)["items"] for ms in (0, 10_000))
    assert {row["line"] for row in first}.isdisjoint(row["line"] for row in later)


@pytest.mark.parametrize(
    ("names", "topic", "declarations", "kind"),
    [
        (["sensors"], None, [], "tables"),
        (["sensors"], "other", [], "sensors"),
        (["sensors"], None, [built_in_topics.SQL], "sensors"),
        (["sensors"], "sensors", [built_in_topics.SQL], "tables"),
        (["posts"], None, [], "posts"),
    ],
)
def test_table_does_not_hide_the_shipped_events_of_its_name(names, topic, declarations, kind):
    catalog = declare("".join([*declarations, "CREATE TABLE sensors (id VARCHAR PRIMARY KEY);"]))
    assert _choose_kind(catalog, names, topic) == kind


def test_check_that_cannot_be_met_is_named():
    catalog = declare("CREATE TABLE t (a INTEGER CHECK (a > 0), b VARCHAR NOT NULL CHECK (md5(b) = 'abc'));")
    with pytest.raises(SimulationError, match=r"cannot simulate t: found no values that pass CHECK \(.*md5"):
        simulate(catalog, [0])


@pytest.mark.parametrize(
    ("names", "problem"),
    [
        ([], "nothing to simulate"),
        (["paid"], "is a view"),
        (["itmes"], "not a declared"),
        (["copied"], "takes no events"),
    ],
)
def test_wrong_name_is_answered_with_the_tables(names, problem):
    catalog = declare(SHOP + "CREATE TABLE copied (k VARCHAR PRIMARY KEY) WITH (external = 'other');")
    with pytest.raises(FluvialError, match=problem) as error:
        find_tables(catalog, names)
    assert error.value.hint.endswith("fluvial simulate customers orders items")
    assert list_joined_tables(catalog, find_tables(catalog, ["ITEMS"])) == ["customers", "orders"]
