"""The rows that DuckDB computes for an application, and their comparison with result topics."""

import asyncio
import json
import sys
import tempfile
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import nexmark_rows
import processes
import pyarrow as pa
import pyarrow.parquet as pq
from application_history import list_selects
from application_input import RowsByTable
from expected_rows import WrongRowsError
from releases import ENVIRONMENT

from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView

ReadDigests = Callable[[PlannedView], Coroutine[Any, Any, pa.Table]]


@dataclass(frozen=True, slots=True)
class DuckDbRun:
    """The results of some queries, and what they have cost."""

    rows: RowsByTable
    seconds: float
    cpu_seconds: float
    peak_mb: float


def compute_views(catalog: Catalog, folder: Path) -> DuckDbRun:
    """Compute all views from the Parquet files in a folder."""
    return run_duckdb(list_selects(catalog, folder), [view.name for view in catalog.views], folder)


def run_duckdb(selects: Mapping[str, str], results: Sequence[str], folder: Path) -> DuckDbRun:
    """Create a table for each query, in a new process, so that its memory can be measured. ``folder`` gets temporary files."""
    script = Path(__file__).with_name("measured_duckdb.py")
    with tempfile.TemporaryDirectory(dir=folder) as output:
        command = [sys.executable, str(script), output, json.dumps(selects), *results]
        measurements = json.loads(processes.call(command, folder / "duckdb.log", ENVIRONMENT))
        rows = {name: pq.read_table(Path(output, f"{name}.parquet")) for name in results}
    return DuckDbRun(rows, **measurements)


def check_topics(catalog: Catalog, read_digests: ReadDigests, expected_rows: RowsByTable) -> int:
    """Return the number of rows of all views, or raise `WrongRowsError` if the topic of one stands for other rows."""
    for view in catalog.views:
        expected = nexmark_rows.compute_digests("FROM rows", view.columns, {"rows": expected_rows[view.name]})
        try:
            nexmark_rows.require_same_rows(asyncio.run(read_digests(view)), expected)
        except WrongRowsError as error:
            raise WrongRowsError(f"{view.name}: {error}") from None
    return sum(map(len, expected_rows.values()))
