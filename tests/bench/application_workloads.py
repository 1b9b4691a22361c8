"""The three applications of ``make bench``, and what the runs of each share."""

import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import buildings_flink_queries
import social_flink_queries
from application import Setup
from application_history import HistoryFiles, generate_history
from application_input import ApplicationInput, RowsByTable
from application_rows import DuckDbRun, compute_views
from bench import Bench, change_settings
from buildings_input import FLEET_READINGS_PER_DEVICE, BuildingsInput
from flink_sql import FlinkQuery
from social_input import SocialInput

from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog

APPLICATIONS = ("social", "buildings", "fleet")


@dataclass(slots=True)
class Workload:
    """An application with its generated history, and its version for Flink."""

    input: ApplicationInput
    files: HistoryFiles
    flink_queries: Mapping[str, FlinkQuery]
    flink_settings: Mapping[str, str]
    _expected_rows: RowsByTable | None = None

    @property
    def events(self) -> int:
        return self.files.history.events

    @property
    def setup(self) -> Setup:
        """A deployment with the default settings, whose history stays in Kafka."""
        return Setup(self.events, input=self.input, files=self.files, is_kept=True)

    def run_duckdb(self) -> DuckDbRun:
        """Compute all views, and keep their rows for the checks."""
        worker = {"declarations": str(self.input.declarations), "shipped": False}
        run = compute_views(load_catalog(change_settings(Settings(), {"worker": worker})), self.files.folder)
        self._expected_rows = run.rows
        return run

    def find_expected_rows(self) -> RowsByTable:
        """Return DuckDB's rows of each view."""
        return self._expected_rows or self.run_duckdb().rows


@cache
def open_workload(name: str, bench: Bench) -> Workload:
    """Generate the input of one of `APPLICATIONS`. Its files are deleted when the benchmark ends."""
    sizes = bench.sizes
    inputs: dict[str, tuple[ApplicationInput, int]] = {
        "social": (SocialInput(), sizes.social_likes),
        "buildings": (BuildingsInput(), sizes.application_events),
        "fleet": (BuildingsInput(sizes.fleet_devices), FLEET_READINGS_PER_DEVICE * sizes.fleet_devices),
    }
    source, events = inputs[name]
    folder = bench.resources.enter_context(tempfile.TemporaryDirectory(dir=bench.build))
    files = generate_history(name, source, events, Path(folder))
    if name == "social":
        return Workload(source, files, social_flink_queries.FLINK_QUERIES, social_flink_queries.FLINK_SETTINGS)
    flink_settings = buildings_flink_queries.FLEET_SETTINGS if name == "fleet" else {}
    return Workload(source, files, buildings_flink_queries.FLINK_QUERIES, flink_settings)
