"""Each view of examples/recipes.md has the rows that the page shows, for the sample data of its section.

With real data, it equals DuckDB's result.
"""

import io
import re
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.csv
import pytest

from fluvial import Declaration, testing
from fluvial.base.output.tabular import align_columns
from fluvial.stream_apps.plan.graph import Catalog
from support import real_data

PAGE = Path(__file__).parents[5] / "examples" / "recipes.md"
SECTIONS = PAGE.read_text(encoding="utf-8").split("\n## ")[1:]
UNTIL = "2026-03-02T00:00:00Z"
# Each source has a time `t`, by which `load_real_data` takes the first events.
SOURCES = {
    "water": lambda: (
        f"""SELECT "user key"::VARCHAR AS meter, datetime AS t, "meter reading" AS litres
        FROM read_csv('{real_data.water_meters()}', timestampformat = '%d/%m/%Y %H:%M:%S')"""
    ),
    "home": lambda: (
        f"""SELECT *, make_timestamp(unix_time * 1_000_000) AS t FROM '{real_data.smart_home()}'
        WHERE series LIKE '%_Temperature'"""
    ),
    "frames": lambda: (
        f"""SELECT dev_eui, epoch_ms(reported_at) AS t, decoded.payload.longitude AS lon, decoded.payload.latitude AS lat
        FROM read_ndjson('{real_data.lorawan_frames()}') WHERE lon IS NOT NULL"""
    ),
    "edits": lambda: f"SELECT *, time::TIMESTAMP AS t FROM read_ndjson('{real_data.wikipedia_edits()}')",
    "invoices": lambda: (
        f"""SELECT InvoiceNo::VARCHAR AS invoice, min(CustomerID)::VARCHAR AS customer, min(InvoiceDate) AS t,
        sum(100 * Quantity * UnitPrice)::INTEGER AS cents
        FROM read_csv('{real_data.invoice_lines()}', types = {{'InvoiceNo': 'VARCHAR'}}) WHERE CustomerID > 0 GROUP BY 1"""
    ),
}
# For each section: its source, and the columns of its tables.
REAL_TABLES = {
    "Meters": (
        "water",
        {
            "readings": "meter, event_time, litres AS kwh",
            "prices": "meter, event_time::DATE::TIMESTAMPTZ AS valid_from, 30 AS cents",
        },
    ),
    "Rooms": ("home", {"climate": "series AS room, event_time, value AS celsius, value < 19 AS window_is_open"}),
    # The route is moved to the places of the page.
    "Vehicles": ("frames", {"positions": "dev_eui AS truck, event_time, lon + 7.68 AS lon, lat + 7.25 AS lat"}),
    "Posts": ("edits", {"posts": """"user" AS author, event_time, concat(channel, ' ', comment) AS text"""}),
    "Posts that are edited and deleted": (
        "edits",
        {"notes": """page AS id, "user" AS author, event_time, delta < 0 AS is_deleted"""},
    ),
    "Payments": ("invoices", {"payments": "customer AS card, event_time, cents"}),
    "Billing": ("invoices", {"charges": "customer AS account, event_time, cents"}),
    "Orders": (
        "invoices",
        {
            "orders": "customer::DOUBLE::BIGINT AS id, n AS revision, if(cents < 0, 'returned', 'open') AS status, cents",
            "payments": "n % 50 AS id, customer::DOUBLE::BIGINT AS order_id",
        },
    ),
}

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("section", SECTIONS, ids=lambda section: section.partition("\n")[0])
def test_recipes_have_the_documented_rows(section: str) -> None:
    declaration = declare(section)
    samples = {
        table: pyarrow.csv.read_csv(io.BytesIO(text.encode())).to_pylist()
        for table, text in re.findall(r'```csv title="(\w+)\.csv"\n(.*?)```', section, re.S)
    }
    documented_rows = dict(re.findall(r"CREATE MATERIALIZED VIEW (\w+).*?```text\n(.*?)```", section, re.S))
    assert len(documented_rows) == section.count("\n### ")

    result = testing.run(declaration, schedule_arrivals(declaration, samples), until=UNTIL)

    assert {view: format_sorted(rows) for view, rows in result.tables.items()} == documented_rows
    assert result.dead_letters == []
    assert Catalog([declaration]).notices == (), "a recipe should not get a warning about its cost"


@pytest.mark.parametrize("section", SECTIONS, ids=lambda section: section.partition("\n")[0])
def test_recipes_equal_duckdb_on_real_data_through_faults(section):
    tables = load_real_data(*REAL_TABLES[section.partition("\n")[0]])

    testing.simulate(declare(section), tables, until=UNTIL)

    result = testing.run(declare(section), tables, until=UNTIL)
    assert sum(map(len, result.tables.values())) > 5
    assert result.dead_letters == []


def declare(section):
    return Declaration.from_sql("".join(re.findall(r"```sql\n(.*?)```", section, re.S)))


def load_real_data(source, tables):
    """Return the first events of a source, moved so that they end shortly before the clock. The keys have one at a time."""
    with duckdb.connect() as database:
        database.execute(f"""SET TimeZone = 'UTC';
            CREATE TABLE first AS SELECT DISTINCT ON (t) * FROM ({SOURCES[source]()}) ORDER BY t, COLUMNS(*) LIMIT 400;
            CREATE TABLE moved AS SELECT *, row_number() OVER (ORDER BY t) AS n,
                TIMESTAMPTZ '{UNTIL}' - INTERVAL 10 MINUTE + (t - max(t) OVER ()) AS event_time FROM first""")
        return {
            name: database.sql(f"SELECT {columns} FROM moved ORDER BY n").to_arrow_table().to_pylist()
            for name, columns in tables.items()
        }


def schedule_arrivals(declaration, samples):
    """If a table has an arrival time, its sample says when each event is sent."""
    timeline = [
        testing.At(row.pop(table.arrival_time), {table.name: [row]})
        for table in declaration.tables
        if table.arrival_time
        for row in samples[table.name]
    ]
    return timeline or samples


def format_sorted(rows: list[dict[str, object]]) -> str:
    table = pa.Table.from_pylist(rows)
    return align_columns(table.sort_by([(column, "ascending") for column in table.column_names]))
