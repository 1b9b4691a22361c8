"""Times with microseconds get the same cells with and without DuckDB."""

import numpy as np
import pyarrow as pa

from fluvial.base.results import rows
from fluvial.base.results.layout import FIRST_MS, LAST_MS, ViewLayout

COLUMNS = (("seen", "TIMESTAMP WITH TIME ZONE"), ('lo"cäl', "TIMESTAMP"))
LAYOUT = ViewLayout("times", COLUMNS, key=(), time="seen", bucket="day", shards=4)
MICROS = [0, 1, -1, 10, 100, 1_000, -1_500, 1_790_000_000_123_450, 1000 * FIRST_MS + 1, 1000 * LAST_MS - 1]


def test_cells_equal_those_of_duckdb(monkeypatch):
    pairs = [(seen, local) for seen in MICROS for local in (*MICROS, None)]
    types = (pa.timestamp("us", "UTC"), pa.timestamp("us"))
    values = pa.table(list(map(pa.array, zip(*pairs, strict=True), types, strict=True)), [name for name, _ in COLUMNS])
    ids = np.arange(len(values))
    with monkeypatch.context() as patch:
        patch.delattr(rows, "run_query")
        cells = rows.store_rows(LAYOUT, values, ids, 0)
    monkeypatch.setattr(rows, "_are_ordinary_times", lambda *_: False)
    assert cells == rows.store_rows(LAYOUT, values, ids, 0)
