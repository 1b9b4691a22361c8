"""A deployment on servers whose topics have the initial rows of a standard workload."""

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from application import send_rows
from application_history import ROWS_PER_FILE
from bench import Bench
from deployments import Deployment, new_deployment
from standard_workloads import StandardWorkload

from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog


@contextmanager
def open_deployment(
    bench: Bench, workload: StandardWorkload, declarations: str, kafka: Mapping[str, object]
) -> Iterator[tuple[Deployment, Catalog]]:
    """Yield a deployment that has not run yet, and delete it afterwards. ``kafka`` are further settings of that section."""
    with tempfile.TemporaryDirectory(dir=bench.build) as folder:
        file, cache, storage = (Path(folder, name) for name in ("views.sql", "cache", "storage"))
        file.write_text(declarations)
        cache.mkdir()
        storage.mkdir()
        worker = {"declarations": str(file), "shipped": False, "view_cache_dir": str(cache)}
        with new_deployment(
            bench,
            f"{workload.name}-{workload.scale:g}",
            worker=worker,
            kafka=dict(kafka),
            storage={"url": str(storage)},
        ) as deployment:
            catalog = load_catalog(deployment.settings)
            for table in workload.tables:
                for rows in workload.read_initial_rows(table, ROWS_PER_FILE):
                    send_rows(deployment.settings, catalog, table, rows)
            yield deployment, catalog
