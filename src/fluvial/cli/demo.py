"""``fluvial demo``: SQL views on real servers."""

import os
import shlex
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated

import typer

from fluvial.cli.console import progress

FOLDER = Path(".fluvial") / "demo"
DATA = Path(".fluvial") / "demo-data"
VIEWS = DATA / "views.sql"
REGISTRY = DATA / "sensors.csv"
LATE_READING = DATA / "late.csv"
DELETION = DATA / "removed.csv"
HEARTBEATS = DATA / "heartbeats.csv"
SENSORS = 100
BUILDINGS = ("east", "north", "south", "west")
# 69 minutes of readings, so that the first hour is over.
EVENTS = 165_000
FIRST_HOUR = "FROM building_hour WHERE hour = '2026-06-01 06:00' ORDER BY building"
TOP_PAGES = "SELECT rank, edits, editors, page FROM top_pages WHERE channel = '#en.wikipedia' ORDER BY rank"
STORED_EDITS = "SELECT channel, count(*) AS edits FROM edits GROUP BY channel ORDER BY edits DESC LIMIT 3"
NEW_VIEW = """
CREATE MATERIALIZED VIEW edits_hour AS
SELECT date_trunc('hour', time) AS hour, count(*) AS edits FROM edits GROUP BY ALL;
"""
# The limit of the view `offline`.
SILENCE = timedelta(minutes=10)
# After its import, the boiler is online for so long. The steps until the second look take about that time.
REMAINING_SILENCE = timedelta(seconds=8)
# The clock of views stays a second behind.
CLOCK_MARGIN = timedelta(seconds=2)


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(demo)


def demo(
    keep: Annotated[bool, typer.Option("--keep", help="Keep the servers running.")] = False,
    events: Annotated[int, typer.Option(help="Number of sensor readings to simulate.", min=1000)] = EVENTS,
) -> None:
    """See SQL views at work on this machine.

    Starts Kafka, a schema registry and Cassandra in `.fluvial/demo`, and computes views of 39,244 real Wikipedia edits and of
    simulated readings of 100 sensors. Then a late reading and a deleted sensor change a view, a new view
    reads a table's history, and a device goes offline.
    Each step is a command that you can run yourself. The servers are stopped at the end.

    Example: fluvial demo --keep
    """
    from fluvial.operations.cluster.java import DISPOSABLE_DATA, JAVA_OPTIONS, QUICK_START

    _replace_settings()
    os.environ.setdefault(JAVA_OPTIONS, QUICK_START if keep else DISPOSABLE_DATA)
    write_inputs()
    # On a new machine, the worker's code must be compiled. Meanwhile, the servers are downloaded and started.
    compiling = subprocess.Popen(
        [sys.executable, "-m", "fluvial", "compile", "--only-declared"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        _show_file("Tables and views in SQL", VIEWS)
        _run_step("Real servers on this machine, with these views", "up", str(VIEWS), "--fresh")
        _publish_events(events)
        compiling.wait()
        _show_results()
        _show_corrections()
        offline_at = _show_heartbeats()
        _show_new_view()
        _show_offline_device(offline_at)
    finally:
        compiling.kill()
        compiling.wait()
        if not keep:
            _run_step("Stopping the servers", "down")
    program = program_name()
    if keep:
        here = f"FLUVIAL_CLUSTER_DIR={FOLDER} {program}"
        typer.echo(
            f"\nThe servers are running. View the results in a browser: {here} api --auth none\n"
            f"Stop the servers: {here} down"
        )
    else:
        typer.echo(f"\nTo keep the servers and view the results in a browser: {program} demo --keep")
    typer.echo(f"To begin with a file of your own: {program} infer FILE > views.sql")


def _replace_settings() -> None:
    """Ignore the user's settings, which may name servers that are in use."""
    for name in list(os.environ):
        if name.startswith("FLUVIAL_") and name not in ("FLUVIAL_CACHE_DIR", "FLUVIAL_JAVA"):
            del os.environ[name]
    os.environ.update(
        FLUVIAL_CONFIG=os.devnull,
        FLUVIAL_CLUSTER_DIR=str(FOLDER),
        FLUVIAL_LOG_LEVEL="warning",
        FLUVIAL_WORKER__DECLARATIONS=str(VIEWS),
    )


def _publish_events(readings: int) -> None:
    from fluvial.operations.cluster.artifacts import wikipedia_edits

    with progress() as report:
        edits = wikipedia_edits(DATA, report)
    _run_step("Real events: a sample of one day's edits of Wikipedia", "import", "edits", str(edits))
    _run_step("The building of each sensor", "import", "sensors", str(REGISTRY))
    _run_step(
        f"Simulated events: {SENSORS} sensors, up to 90 s out of order, 1 % sent twice",
        "simulate", "sensors", "--keys", str(SENSORS), "--events", str(readings), "--start", "2026-06-01T06:00:00Z",
        "--disorder", "90", "--duplicates", "0.01",
    )  # fmt: skip


def _show_results() -> None:
    _run_step("Compute the views and write them to Cassandra", "run", "--until-caught-up")
    _run_step("The most edited pages of the English Wikipedia", "sql", TOP_PAGES)
    _run_step("The temperature of one sensor", "plot", "temperature_minute", "sensor-0007")
    _run_step("The temperature in each building from 06:00 to 07:00", "sql", FIRST_HOUR)


def _show_corrections() -> None:
    _show_file("A late event: 99 °C in the east building at 06:03", LATE_READING)
    _run_command("import", "iot.readings", str(LATE_READING))
    _show_file("A deletion: a sensor of the west building", DELETION)
    _run_command("import", "sensors", str(DELETION), "--wait")
    _run_step("East has one more reading and a new peak. West has lost a sensor and its readings", "sql", FIRST_HOUR)
    _run_step("The view equals its SELECT, run by DuckDB over all events", "audit", "building_hour", "--recompute")


def _show_heartbeats() -> datetime:
    """Return when the boiler will be offline."""
    now = datetime.now(UTC)
    write_heartbeats(now)
    _show_file("Two devices: the boiler has been silent for almost ten minutes", HEARTBEATS)
    _run_command("import", "heartbeats", str(HEARTBEATS), "--wait")
    _run_step("The devices that are offline now", "sql", "SELECT count(*) AS devices FROM offline")
    return now + REMAINING_SILENCE


def _show_new_view() -> None:
    _run_step("A table keeps its events, and can be queried like a view", "sql", STORED_EDITS)
    with VIEWS.open("a", encoding="utf-8") as file:
        file.write(NEW_VIEW)
    typer.secho(f"\nA new view in {VIEWS} is computed from these events", bold=True)
    typer.echo(NEW_VIEW.strip())
    _run_command("apply")
    _run_step("The busiest hours", "sql", "FROM edits_hour ORDER BY edits DESC LIMIT 3")


def _show_offline_device(offline_at: datetime) -> None:
    time.sleep(max((offline_at + CLOCK_MARGIN - datetime.now(UTC)).total_seconds(), 0))
    _run_step("No event has arrived, but the ten minutes have passed", "run", "--until-caught-up")
    _run_step("The boiler has gone offline", "sql", "FROM offline")


def _show_file(title: str, file: Path) -> None:
    typer.secho(f"\n{title}", bold=True)
    typer.secho(f"$ cat {file}", fg="cyan")
    typer.echo(file.read_text(encoding="utf-8"), nl=False)


def _run_step(title: str, *arguments: str) -> None:
    typer.secho(f"\n{title}", bold=True)
    _run_command(*arguments)


def _run_command(*arguments: str) -> None:
    """Run a command in this process: a new one would spend seconds on imports."""
    from fluvial.cli import main

    typer.secho("$ fluvial " + " ".join(map(quote, arguments)), fg="cyan")
    try:
        main(list(arguments))
    except SystemExit as end:
        if end.code:
            raise


def write_inputs() -> None:
    """Write the views, the registry of the simulated sensors, and the two corrections."""
    sensors = [f"sensor-{number:04},{BUILDINGS[number % len(BUILDINGS)]},false\n" for number in range(SENSORS)]
    DATA.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(Path(__file__).with_suffix(".sql"), VIEWS)
    REGISTRY.write_text("sensor_id,building,removed\n" + "".join(sensors), encoding="utf-8")
    DELETION.write_text("sensor_id,building,removed\nsensor-0003,west,true\n", encoding="utf-8")
    LATE_READING.write_text(
        "sensor_id,site,metric,event_time,value\nsensor-0000,site-00,temperature,2026-06-01T06:03:05Z,99\n",
        encoding="utf-8",
    )


def write_heartbeats(now: datetime) -> None:
    """Write the last heartbeats of a working and of a silent device."""
    times = {"boiler": now + REMAINING_SILENCE - SILENCE, "pump": now}
    lines = [f"{device},{sent_at:%Y-%m-%dT%H:%M:%SZ}\n" for device, sent_at in times.items()]
    HEARTBEATS.write_text("device,sent_at\n" + "".join(lines), encoding="utf-8")


def quote(argument: str) -> str:
    """Quote an argument for a shell, keeping the single quotes of SQL readable."""
    if "'" in argument and not set(argument) & set('"$`\\!'):
        return f'"{argument}"'
    return shlex.quote(argument)


def program_name() -> str:
    """Return the command that started this program. ``fluvial`` works only if it is on the shell's PATH."""
    called = sys.argv[0]
    if Path(called).name == "__main__.py":
        return f"{shlex.quote(sys.executable)} -m fluvial"
    found = shutil.which("fluvial")
    return "fluvial" if found and Path(found).samefile(called) else shlex.quote(called)
