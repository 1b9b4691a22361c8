"""The time of the commands that an engineer repeats all day, with thirty small views and running servers."""

import argparse
import resource
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import processes
from bench import change_settings
from buildings_variants import declare_variants
from deployments import empty_servers
from releases import ROOT, THIS_RELEASE, Release, other_release

from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings

DEVICES = 20
BUILDINGS = 4
READINGS_PER_DEVICE = 50
OTHER_VIEWS = Path(__file__).with_name("buildings.sql").read_text() + declare_variants(17)
EDITED_VIEW = """CREATE MATERIALIZED VIEW building_cost AS
SELECT building, sum(power) * {price} AS cost FROM readings JOIN devices USING (device) GROUP BY ALL;
"""
READING_COLUMNS = "device,event_time,power,celsius,state"
IMPORTS = "import duckdb, pyarrow, cassandra.cluster"


class Times(NamedTuple):
    """Seconds. The CPU time is that of the commands and of `fluvial run`, without the servers."""

    wall: float
    cpu: float


class Project:
    """The folder of an application, and what the edited view must contain."""

    def __init__(self, release: Release, settings: Settings, folder: Path) -> None:
        self.release = release
        self._environment = release.environment(settings)
        self._folder = folder
        self._service: processes.Service | None = None
        self._price = 1
        self._readings = 0
        self._power_by_building: dict[str, int] = defaultdict(int)

    def create(self) -> None:
        """Deploy the views, and fill the tables."""
        self._deploy()
        devices = [f"d{number},b{number % BUILDINGS},25" for number in range(DEVICES)]
        self._import("devices", ["device,building,max_celsius", *devices])
        readings = [",".join(self._create_reading()) for _ in range(DEVICES * READINGS_PER_DEVICE)]
        self._import("readings", [READING_COLUMNS, *readings], "--wait")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Keep `fluvial run` running. The block begins when it has processed a row."""
        command = [str(self.release.commands / "fluvial"), "run"]
        with processes.serve(command, self._folder / "run.log", self._environment) as self._service:
            self.insert_row()
            yield
        self._service = None

    def edit_view(self) -> None:
        """Save an edit that changes all rows of a view, deploy it, and read them."""
        self._price += 1
        self._deploy()
        self.select_rows()

    def insert_row(self) -> None:
        """Insert a reading, and wait for all views."""
        self._run_fluvial("sql", "--wait", "--timeout", "600", f"INSERT INTO readings VALUES {self._create_reading()}")

    def import_row(self) -> None:
        """The same with a file."""
        self._import("readings", [READING_COLUMNS, ",".join(self._create_reading())], "--wait")

    def select_rows(self) -> None:
        """Read the edited view, and exit if it is wrong."""
        _, *lines = self._run_fluvial("sql", "FROM building_cost", "--format", "csv").replace('"', "").splitlines()
        rows = sorted((building, float(cost)) for building, cost in (line.split(",") for line in lines))
        expected = sorted((building, power * self._price) for building, power in self._power_by_building.items())
        if rows != expected:
            sys.exit(f"{self.release.commands} returns {rows} instead of {expected}")

    def import_libraries(self) -> None:
        """Do the least that any query needs."""
        self._run(self.release.python, "-c", IMPORTS)

    def measure(self, case: "Case") -> Times:
        """Run a case, and then check the rows."""
        before = self._read_clocks()
        case(self)
        after = self._read_clocks()
        if case in (Project.insert_row, Project.import_row):
            self.select_rows()
        return Times(after.wall - before.wall, after.cpu - before.cpu)

    def _read_clocks(self) -> Times:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        service_seconds = self._service.cpu_seconds() if self._service else 0.0
        return Times(time.perf_counter(), commands.ru_utime + commands.ru_stime + service_seconds)

    def _create_reading(self) -> tuple[str, ...]:
        self._readings += 1
        minute, device = divmod(self._readings, DEVICES)
        power = 1 + self._readings * 37 % 1_000
        self._power_by_building[f"b{device % BUILDINGS}"] += power
        event_time = f"2026-03-01T{minute // 60:02}:{minute % 60:02}:00Z"
        return f"d{device}", event_time, str(power), str(15 + power % 13), "on" if power % 7 else "off"

    def _deploy(self) -> None:
        (self._folder / "views.sql").write_text(OTHER_VIEWS + EDITED_VIEW.format(price=self._price))
        self._run_fluvial("apply", "--yes")

    def _import(self, table: str, lines: Sequence[str], *options: str) -> None:
        path = self._folder / f"{table}-{self._readings}.csv"
        path.write_text("\n".join(lines) + "\n")
        self._run_fluvial("import", table, path.name, *options)

    def _run_fluvial(self, *arguments: str) -> str:
        return self._run(self.release.commands / "fluvial", *arguments)

    def _run(self, *command: str | Path) -> str:
        result = subprocess.run(
            command, cwd=self._folder, env=self._environment, input="", capture_output=True, text=True, check=False
        )
        if result.returncode:
            sys.exit(f"{' '.join(map(str, command))} has failed:\n{result.stdout}{result.stderr}")
        return result.stdout


Case = Callable[[Project], None]
CASES_WITHOUT_SERVICE: Mapping[str, Case] = {
    "python": Project.import_libraries,
    "select": Project.select_rows,
    "edit": Project.edit_view,
    "import": Project.import_row,
}
CASES_WITH_SERVICE: Mapping[str, Case] = {
    "edit-running": Project.edit_view,
    "insert-running": Project.insert_row,
    "import-running": Project.import_row,
}


def separate_settings(servers: Settings, name: str, folder: Path) -> Settings:
    """Return the settings of a deployment with topics, groups, a keyspace and a storage of its own."""
    sections = {
        "kafka": {"topic_prefix": f"{name}.", "id_prefix": f"{name}."},
        "cassandra": {"keyspace": name},
        "storage": {"url": str(folder / "storage")},
        "worker": {"declarations": str(folder / "views.sql")},
    }
    return change_settings(servers, sections)


@contextmanager
def new_project(release: Release, servers: Settings) -> Iterator[Project]:
    """Yield a deployed project, and delete it afterwards."""
    with tempfile.TemporaryDirectory() as folder:
        settings = separate_settings(servers, f"edit_loop_{uuid.uuid4().hex[:8]}", Path(folder))
        try:
            project = Project(release, settings, Path(folder))
            project.create()
            yield project
        finally:
            empty_servers(settings, {})


def measure_in_turns(projects: Sequence[Project], name: str, case: Case, repeats: int) -> None:
    """Print the times of a case. Other work on the machine slows all projects alike."""
    rounds = [[project.measure(case) for project in projects] for _ in range(repeats)]
    medians = []
    for project, runs in zip(projects, zip(*rounds, strict=True), strict=True):
        walls = [run.wall for run in runs]
        medians.append(statistics.median(walls))
        cpu = statistics.median(run.cpu for run in runs)
        label = name + project.release.suffix
        print(f"{label:<22}{medians[-1]:6.2f} s ({min(walls):.2f} to {max(walls):.2f}), {cpu:.2f} CPU s", flush=True)
    if len(medians) == 2:
        print(f"{'':<22}{medians[0] / medians[1]:6.2f} × the time of the other release", flush=True)


def main() -> None:
    """Print the median times of this checkout, and of any other."""
    names = [*CASES_WITHOUT_SERVICE, *CASES_WITH_SERVICE]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", type=Path, required=True, metavar="FOLDER", help="the .fluvial of `fluvial up`")
    parser.add_argument("--against", metavar="PATH", help="another checkout with .venv/, or a git revision")
    parser.add_argument("--repeats", type=int, default=3, metavar="N")
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    options = parser.parse_args()
    releases = [THIS_RELEASE]
    if options.against:
        releases.append(other_release(options.against, ROOT / "build", print))
    servers = LocalCluster(options.cluster).settings
    with ExitStack() as stack:
        projects = [stack.enter_context(new_project(release, servers)) for release in releases]
        for cases in (CASES_WITHOUT_SERVICE, CASES_WITH_SERVICE):
            selected = {name: case for name, case in cases.items() if name in options.only}
            if selected and cases is CASES_WITH_SERVICE:
                for project in projects:
                    stack.enter_context(project.running())
            for name, case in selected.items():
                measure_in_turns(projects, name, case, options.repeats)


if __name__ == "__main__":
    main()
