"""The way of a view's values through its result topic into cells, and back."""

from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest
from cassandra.cqltypes import DecimalType

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.arrow import KeyTextError
from fluvial.base.query.cells import RawPage, decoded
from fluvial.base.results.cell_values import convert_cells
from fluvial.base.results.layout import EXACT, ViewLayout, carrier_type
from fluvial.base.results.rows import (
    cells_to_fields,
    fields_to_cells,
    restore_rows,
    store_keys,
    store_rows,
)
from fluvial.base.results.values import read_values
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.messages.result_records import ViewChanges, changes_to_records, encode_changes
from support.view_values import VALUES

COLUMNS = {"meter": "VARCHAR", "seen": "TIMESTAMP WITH TIME ZONE", "power": "DOUBLE"}
READINGS = SqlTable("readings", "readings", tuple(SqlColumn(*one, False) for one in COLUMNS.items()), "meter", "seen")
DATABASE = open_database(1 << 28)


def plan(select: str) -> Catalog:
    return Catalog([Declaration(tables=(READINGS,), views=(View("result", select),))])


@pytest.mark.parametrize("sql_type", VALUES)
def test_values_return_exactly_from_keys_and_other_cells(sql_type: str) -> None:
    names = ("it's a key", "count_star()", "day")
    has_time = sql_type in ("DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE")
    columns = tuple((name, sql_type) for name in names)
    layout = ViewLayout("result", columns, names[:1], "day" if has_time else None, "day" if has_time else None, 0)
    rows = ", ".join(f"(({value})::{sql_type}::{carrier_type(sql_type)})" for value in ("NULL", *VALUES[sql_type]))
    values = DATABASE.sql(f"FROM (VALUES {rows}) SELECT col0, col0, col0").to_arrow_table().rename_columns(names)

    cells = fields_to_cells(layout, cells_to_fields(layout, store_rows(layout, values, np.arange(len(values)), 0)))
    restored = restore_rows(layout, cells)

    assert ViewLayout.from_comment(layout.comment) == layout
    for name in (*layout.partition_key, *layout.clustering):
        assert all(cell is not None and 0 < len(str(cell).encode()) <= 1024 for cell in cells[name].to_pylist())
    assert restored.schema == values.schema
    texts = [DATABASE.from_arrow(table).select("COLUMNS(*)::VARCHAR").fetchall() for table in (restored, values)]
    assert texts[0] == texts[1]
    # A single unusual value leaves its whole column to DuckDB.
    for part in (cells, cells[1:3], *(cells.slice(row, 1) for row in range(len(cells)))):
        quick, general = (pa.table(convert(layout, part, names)) for convert in (convert_cells, read_values))
        assert quick.schema == general.schema
        texts = [DATABASE.from_arrow(table).select("COLUMNS(*)::VARCHAR").fetchall() for table in (quick, general)]
        assert texts[0] == texts[1]


@pytest.mark.parametrize("sql_type", [sql_type for sql_type in VALUES if "ENUM" in sql_type])
def test_readers_get_enums_as_texts_in_their_lists_and_structs(sql_type: str) -> None:
    layout = ViewLayout("result", (("key", sql_type), ("other", sql_type)), ("key",), None, None, 0)
    rows = ", ".join(f"(({value})::{sql_type})" for value in ("NULL", *VALUES[sql_type]))
    expected = DATABASE.sql(f"FROM (VALUES {rows}) SELECT col0 AS key, col0 AS other")
    cells = store_rows(layout, expected.select("COLUMNS(*)::VARCHAR").to_arrow_table(), np.arange(len(expected)), 0)

    assert read_values(layout, cells, ["key", "other"]).to_pylist() == expected.to_arrow_table().to_pylist()


@pytest.mark.extended
@pytest.mark.parametrize("sql_type", [*VALUES, "DECIMAL(9,6)", "DECIMAL(9,8)", "DECIMAL(3,3)"])
def test_cells_are_the_same_with_and_without_duckdb(sql_type: str, monkeypatch) -> None:
    layout = ViewLayout("result", (("key", sql_type), ("other", sql_type)), ("key",), None, None, 0)
    casts = [f"({value})::{sql_type}" for value in ("NULL", *VALUES.get(sql_type, (0, -0.5, 1e-6)))]
    rows = [DATABASE.sql(f"SELECT {cast}::{carrier_type(sql_type)} AS key, key AS other") for cast in casts]

    def store_each() -> str:
        return repr([store_rows(layout, row.to_arrow_table(), np.arange(1), 0).to_pylist() for row in rows])

    cells = store_each()
    monkeypatch.setattr("fluvial.base.results.rows._store_plain_values", lambda *_: None)
    assert cells == store_each()


@pytest.mark.parametrize(
    ("select", "partition_key"),
    [
        ("SELECT meter, date_trunc('minute', seen) AS minute, count(*) FROM readings GROUP BY ALL", "meter, day"),
        (
            "SELECT meter, time_bucket(INTERVAL 1 HOUR, seen) AS h, median(power) FROM readings GROUP BY ALL",
            "meter, month",
        ),
        ("SELECT seen::DATE AS month, count(*) FROM readings GROUP BY ALL", "fluvial_month"),
        ("SELECT meter, count(*) FROM readings GROUP BY ALL", "meter"),
        ("SELECT seen, power FROM readings", "day, fluvial_shard"),
        ("SELECT power FROM readings", "fluvial_shard"),
    ],
)
def test_the_partition_key_follows_from_the_select(select: str, partition_key: str) -> None:
    assert ", ".join(plan(select).views[0].layout.partition_key) == partition_key


def test_an_update_deletes_only_if_its_primary_key_changes() -> None:
    (view,) = plan("SELECT meter, max(power) AS generation FROM readings GROUP BY ALL").views
    rows = {ID: [1, 2, 3, 2, 1], SIGN: [-1, -1, -1, 1, 1], "meter": [*"abcxa"], "generation": [1.0, 2.0, 3.0, 4.0, 5.0]}

    records, is_deletion = changes_to_records(ViewChanges(view, pa.table(rows), 7, 0, 99))

    cells = fields_to_cells(view.layout, records.columns).to_pydict()
    assert is_deletion.tolist() == [True, True, False, False]
    assert cells["meter"] == [*"bcxa"]
    assert cells["generation"] == [None, None, 4.0, 5.0]
    assert set(cells[EXACT]) == {"{}"}


@pytest.mark.parametrize(("first_row", "deletions"), [(0, [False, True]), (2, [])])
def test_a_row_that_outgrows_kafka_is_reported_and_deleted(first_row: int, deletions: list[bool]) -> None:
    catalog = plan("SELECT meter, list(power ORDER BY power) AS powers FROM readings GROUP BY ALL")
    (view,) = catalog.views
    rows = pa.table({ID: [2, 1, 1], SIGN: [1, -1, 1], "meter": [*"baa"], "powers": [[0.5], [0.5], [0.5] * 130_000]})
    encoder = Encoder(catalog.schema_of(view.result_topic), 1)
    failures = []

    _, _, is_deletion = encode_changes(ViewChanges(view, rows[first_row:], 0, 0, 99), encoder, "readings", failures)

    assert is_deletion.tolist() == deletions
    (report,) = failures
    assert 'more than 990,000 bytes, for {"meter": "a"' in report.fields["error_message"]


def test_keys_are_found_by_their_texts() -> None:
    layout = ViewLayout("result", (("price", "DECIMAL(5,2)"),), ("price",), None, None, 0)
    assert store_keys(layout, pa.table({"price": ["1.5", None]})).to_pydict() == {"price": ["1.50", "(null)"]}
    with pytest.raises(KeyTextError, match=r"price: .*cheap"):
        store_keys(layout, pa.table({"price": ["cheap"]}))


def test_reserved_names_are_refused() -> None:
    with pytest.raises(PipelineError, match="fluvial_ are reserved"):
        plan("SELECT power AS fluvial_id FROM readings")


@pytest.mark.parametrize(("precision", "scale"), [(7, 7), (10, 10), (18, 17), (38, 38), (38, 10)])
def test_small_decimals_return_from_cassandra(precision: int, scale: int) -> None:
    layout = ViewLayout("result", (("share", f"DECIMAL({precision},{scale})"),), (), None, None, 0)
    numbers = [Decimal(f"{digits}E-{scale}") for digits in (0, 1, -10, 123, "9" * precision)]
    cells = [DecimalType.serialize(number, 5) for number in numbers]
    page = RawPage((("share", DecimalType),), len(cells), b"".join(len(cell).to_bytes(4) + cell for cell in cells), 5)
    [texts] = decoded([page], [("share", "decimal")])
    assert restore_rows(layout, pa.table({"share": texts, EXACT: ["{}"] * len(texts)}))["share"].to_pylist() == numbers
