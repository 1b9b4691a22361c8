"""DuckDB computes tables in its memory: ``measured_duckdb.py FOLDER SELECTS RESULT...``.

SELECTS is a JSON object with the query of each table. It prints its measurements as JSON. Writing each RESULT to
FOLDER/RESULT.parquet is not part of them.
"""

import json
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import duckdb
from processes import peak_mb


def main(folder: Path, selects: Mapping[str, str], results: Sequence[str]) -> None:
    """Run the queries in their order."""
    with duckdb.connect(config={"memory_limit": "8GB", "temp_directory": str(folder / "spill")}) as database:
        database.execute("SET TimeZone = 'UTC'")
        started = time.perf_counter()
        cpu_before = time.process_time()
        for name, select in selects.items():
            database.execute(f"CREATE TABLE {name} AS {select}")
        measurements = {
            "seconds": time.perf_counter() - started,
            "cpu_seconds": time.process_time() - cpu_before,
            "peak_mb": peak_mb("self"),
        }
        for name in results:
            database.table(name).write_parquet(str(folder / f"{name}.parquet"))
    print(json.dumps(measurements))


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3:])
