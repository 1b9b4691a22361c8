"""The input of an application as Parquet files, and DuckDB's statements over such files."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from application_input import ApplicationInput, History, RowsByTable

from fluvial.stream_apps.plan.graph import Catalog

ROWS_PER_FILE = 500_000
# 2026-06-01. A fixed end gives the same rows in each run, and traffic of any rate stays behind the clock.
FIXED_END_SECONDS = 1_780_272_000


@dataclass(frozen=True, slots=True)
class HistoryFiles:
    """A history that several deployments share. ``files`` are pairs of a table and a path, in the order of their rows."""

    name: str
    history: History
    folder: Path
    files: Sequence[tuple[str, Path]]
    row_counts: Mapping[str, int]


def generate_history(name: str, source: ApplicationInput, events: int, folder: Path) -> HistoryFiles:
    """Write the initial rows and so many events."""
    history = History(events, FIXED_END_SECONDS)
    batches = chain([source.list_initial_rows()], draw_batches(source, history, range(events), ROWS_PER_FILE))
    files = []
    row_counts: Counter[str] = Counter()
    for number, (table, rows) in enumerate(list_filled(batches)):
        path = folder / name_file(table, number)
        pq.write_table(rows, path, compression=source.compression)
        files.append((table, path))
        row_counts[table] += len(rows)
    return HistoryFiles(name, history, folder, files, row_counts)


def draw_batches(source: ApplicationInput, history: History, numbers: range, size: int) -> Iterator[RowsByTable]:
    """Yield the events with some numbers, ``size`` at a time."""
    for first in range(0, len(numbers), size):
        yield source.draw_events(numbers[first : first + size], history)


def split_evenly(rows_by_table: RowsByTable, count: int) -> Iterator[RowsByTable]:
    """Yield so many batches, each with the next rows of every table."""
    for number in range(count):
        yield {
            table: rows[len(rows) * number // count : len(rows) * (number + 1) // count]
            for table, rows in rows_by_table.items()
        }


def list_filled(batches: Iterable[RowsByTable]) -> Iterator[tuple[str, pa.Table]]:
    """Return the tables of each batch that have rows."""
    return ((table, rows) for batch in batches for table, rows in batch.items() if len(rows))


def name_file(table: str, number: int) -> str:
    """Return a name that sorts after those of the table's earlier files."""
    return f"{table}-{number:06}.parquet"


def read_files(folder: Path, table: str) -> str:
    """Return the SQL that reads all files of a table."""
    pattern = str(folder / f"{table}-*.parquet").replace("'", "''")
    return f"read_parquet('{pattern}')"


def list_selects(catalog: Catalog, folder: Path) -> dict[str, str]:
    """Return the SELECT of each table and view, after those that it reads."""
    tables = {
        name: _select_current_rows(read_files(folder, name), table.primary_key)
        for name, table in catalog.tables.items()
    }
    return tables | {view.name: view.declared.select for view in catalog.views}


def _select_current_rows(files: str, primary_key: tuple[str, ...]) -> str:
    if not primary_key:
        return f"SELECT DISTINCT * FROM {files}"
    versions = f"PARTITION BY {', '.join(primary_key)} ORDER BY filename DESC, file_row_number DESC"
    return f"FROM {files} QUALIFY row_number() OVER ({versions}) = 1"
