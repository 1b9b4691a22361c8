"""Rows for comparisons that are repeated until they succeed. Between two polls, most inputs stay the same."""

import pickle
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import pyarrow as pa

from fluvial.base.results.layout import ViewLayout
from fluvial.operations.audit.views.reference import Row, list_rows
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.testing.cassandra import Key, RowCells, SimulatedCassandra
from fluvial.testing.view_checks import decode_rows
from support.sql import query


class StoredViews:
    """Reads all replicas at each call, but only decodes a table whose cells have changed."""

    def __init__(self, cassandra: SimulatedCassandra) -> None:
        self._cassandra = cassandra
        self._cells: dict[ViewLayout, dict[Key, RowCells]] = {}
        self._rows: dict[ViewLayout, list[Row]] = {}

    def read(self, view: PlannedView) -> list[Row]:
        cells = self._cassandra.read(view.name, self._cassandra.replicas)
        if cells != self._cells.get(view.layout):
            self._rows[view.layout] = decode_rows(view, cells)
            self._cells[view.layout] = cells
        return list(self._rows[view.layout])


def compute_expected(statement: str, **tables: Sequence[Mapping[str, Any]]) -> list[Row]:
    """Return the rows of a statement that depends on nothing but these tables."""
    return list(_run_once(statement, pickle.dumps(tables)))


@lru_cache(64)
def _run_once(statement: str, pickled_tables: bytes) -> list[Row]:
    return list_rows(pa.Table.from_pylist(query(statement, **pickle.loads(pickled_tables))))
