"""The workloads in ``standard/``: their tables, their queries, and their rows at some scale.

A workload is a folder with these files:

    schema.sql     the tables, in the order in which they are loaded
    data.sql       makes DuckDB tables of the same names. Their rows also have a ``round``, which is 0 for the initial ones. The
                   others have a ``kind``, and may be ``__deleted``. The rows of one round and kind are one update
    queries/       one SELECT in each file. Those of TPC-H are not ours, so they are read from a package of DuckDB instead
"""

import json
import subprocess
import tempfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path

import duckdb
import environments
import pyarrow as pa
import pyarrow.parquet as pq
from application_input import RowsByTable

from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog

SOURCES = Path(__file__).with_name("standard")
TPCH = "tpch"
# By workload, the kind of update that its targets are about.
MAIN_UPDATES = {TPCH: "orders", "trucks": "tick", "friends": "messages"}
# No workload has more.
ALL_ROUNDS = 150
# About one fetch of a worker.
BATCH_ROWS = 32_768
_PRINT_TPCH_QUERIES = "import duckdb, json; print(json.dumps(duckdb.sql('FROM tpch_queries()').fetchall()))"


@dataclass(frozen=True, slots=True)
class Update:
    """The rows that some tables get at once."""

    round: int
    kind: str
    rows: RowsByTable


@dataclass(frozen=True, slots=True)
class StandardWorkload:
    """Some queries of a workload, by their names. ``folder`` has the initial rows and the updates of each table."""

    name: str
    scale: float
    schema: str
    tables: Mapping[str, SqlTable]
    queries: Mapping[str, str]
    folder: Path

    def declare(self, query_names: Iterable[str]) -> str:
        """Return the statements of all tables, and of a view for each of some queries."""
        views = [f"CREATE MATERIALIZED VIEW {name} AS\n{self.queries[name]};" for name in query_names]
        return "\n".join([self.schema, *views])

    def find_initial_file(self, table: str) -> Path:
        """Return the Parquet file with the rows before all updates."""
        return self.folder / f"{table}.parquet"

    def find_updates_file(self, table: str) -> Path:
        """Return the Parquet file with the other rows, which also have ``round``, ``kind`` and ``__deleted``."""
        return self.folder / f"{table}.updates.parquet"

    def read_initial_rows(self, table: str, batch_rows: int = BATCH_ROWS) -> Iterator[pa.Table]:
        """Yield the rows before all updates."""
        yield from map(pa.table, pq.ParquetFile(self.find_initial_file(table)).iter_batches(batch_rows))

    def list_updates(self, rounds: int) -> list[Update]:
        """Return the updates of the first rounds, in their order."""
        rows_by_update: dict[tuple[int, str], dict[str, pa.Table]] = {}
        for name, table in self.tables.items():
            rows = pq.read_table(self.find_updates_file(name))
            row_numbers: dict[tuple[int, str], list[int]] = {}
            for number, update in enumerate(zip(rows["round"].to_pylist(), rows["kind"].to_pylist(), strict=True)):
                row_numbers.setdefault(update, []).append(number)
            rows = rows.drop_columns(["round", "kind", *([] if table.primary_key else ["__deleted"])])
            for update, numbers in row_numbers.items():
                rows_by_update.setdefault(update, {})[name] = rows.take(numbers)
        updates = [Update(*update, rows_by_update[update]) for update in sorted(rows_by_update)]
        return [update for update in updates if update.round <= rounds]


def open_workload(name: str, scale: float, query_names: Sequence[str], echo: Callable[[str], None]) -> StandardWorkload:
    """Return a workload with some queries, or with all if none is named. Its rows are generated once, and kept.

    Raises:
        UnavailableError: the tools for TPC-H cannot be installed, or the workload has no such query.
    """
    queries = _read_queries(name, echo)
    if unknown := [query for query in query_names if query not in queries]:
        raise environments.UnavailableError(f"{name} has no query {unknown[0]}; it has {', '.join(queries)}")
    schema = (SOURCES / name / "schema.sql").read_text()
    generator = (SOURCES / name / "data.sql").read_text()
    checksum = zlib.crc32((schema + generator).encode())
    workload = StandardWorkload(
        name=name,
        scale=scale,
        schema=schema,
        tables=Catalog([Declaration.from_sql(schema)]).tables,
        queries={query: queries[query] for query in query_names or queries},
        folder=environments.BUILD / "bench-standard" / f"{name}-{scale:g}-{checksum:08x}",
    )
    if not workload.folder.exists():
        echo(f"generating {workload.folder}")
        _generate_rows(workload, generator, echo)
    return workload


def _read_queries(name: str, echo: Callable[[str], None]) -> dict[str, str]:
    if name == TPCH:
        numbered = json.loads(subprocess.check_output([environments.python(TPCH, echo), "-c", _PRINT_TPCH_QUERIES]))
        texts = {f"q{number:02}": text for number, text in numbered}
    else:
        texts = {path.stem: path.read_text() for path in sorted((SOURCES / name / "queries").glob("*.sql"))}
    return {query: text.strip().removesuffix(";") for query, text in texts.items()}


def _generate_rows(workload: StandardWorkload, generator: str, echo: Callable[[str], None]) -> None:
    workload.folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=workload.folder.parent) as scratch, chdir(scratch), connect() as database:
        if workload.name == TPCH:
            program = environments.python(TPCH, echo).with_name("tpchgen-cli")
            subprocess.run([program, "parquet", "--quiet", "--scale-factor", f"{workload.scale:g}"], check=True)
        database.execute(f"SET VARIABLE scale = {workload.scale}")
        database.execute(generator)
        output = Path("output")
        output.mkdir()
        for name, table in workload.tables.items():
            columns = ", ".join(f'"{column.name}"::{column.type} AS "{column.name}"' for column in table.columns)
            database.execute(f"""
                COPY (SELECT {columns} FROM {name} WHERE round = 0) TO '{output / workload.find_initial_file(name).name}';
                COPY (
                    SELECT {columns}, round, kind, coalesce(__deleted, false) AS __deleted
                    FROM (FROM {name} UNION ALL BY NAME SELECT NULL::VARCHAR AS kind, NULL::BOOLEAN AS __deleted)
                    WHERE round > 0
                ) TO '{output / workload.find_updates_file(name).name}'""")
        output.rename(workload.folder)  # so that an interrupted run leaves nothing


def connect() -> duckdb.DuckDBPyConnection:
    """Return a database with one thread, which keeps the order of generated rows and makes CPU times comparable."""
    return duckdb.connect(config={"threads": 1}).execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
