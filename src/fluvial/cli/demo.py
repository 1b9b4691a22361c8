"""``fluvial demo``: a guided tour that runs the shipped views and some further ones on local servers.

It writes small input files, and then prints and runs ordinary commands in this process. The further views are in ``demo.sql``.
"""

import json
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

FOLDER = Path(".fluvial") / "demo"
DATA = Path(".fluvial") / "demo-data"
VIEWS = DATA / "views.sql"
REGISTRY = DATA / "sensors.csv"
LATE_READING = DATA / "late.csv"
DELETION = DATA / "removed.csv"
POSTS = DATA / "posts.ndjson"
DELETED_POST = DATA / "deleted.ndjson"
HEARTBEATS = DATA / "heartbeats.csv"
SENSORS = 100
BUILDINGS = ("east", "north", "south", "west")
# 69 minutes of readings, so that the first hour is over.
EVENTS = 165_000
FIRST_HOUR = "FROM building_hour WHERE hour = '2026-06-01 06:00' ORDER BY building"
SENSOR_CQL = (
    "SELECT window_start, count, mean, max FROM fluvial.sensor_minute "
    "WHERE sensor_id = 'sensor-0000' AND metric = 'temperature' AND day = '2026-06-01' "
    "AND window_start < '2026-06-01 06:05Z'"
)
HASHTAG_CQL = (
    "SELECT window_start, count FROM fluvial.hashtag_minute "
    "WHERE network = 'town' AND hashtag = 'rain' AND day = '2026-06-01'"
)
# Author, time and text.
POSTED = (
    ("ada", "06:00:05", "Here comes the #rain"),
    ("ben", "06:00:20", "#rain and #wind at the harbour"),
    ("cem", "06:00:50", "Buy my umbrellas! #rain"),
    ("ada", "06:01:30", "Still #rain"),
)
STORED_READINGS = "SELECT metric, count(*) AS readings FROM iot_readings GROUP BY metric ORDER BY metric"
NEW_VIEW = """
CREATE MATERIALIZED VIEW warmest_sensors AS
SELECT sensor_id, avg(value) AS mean FROM iot_readings WHERE metric = 'temperature' GROUP BY ALL;
"""
# The limit of the view `offline`.
SILENCE = timedelta(minutes=10)
# After its import, the boiler is online for so long. The steps until the second look take about that time.
REMAINING_SILENCE = timedelta(seconds=12)
# The clock of views stays a second behind.
CLOCK_MARGIN = timedelta(seconds=2)


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(demo)


def demo(
    keep: Annotated[bool, typer.Option("--keep", help="Keep the servers running.")] = False,
    events: Annotated[int, typer.Option(help="Number of sensor readings to simulate.", min=1000)] = EVENTS,
) -> None:
    """See sensors and a social feed at work.

    Starts Kafka, a schema registry and Cassandra in `.fluvial/demo`, runs the shipped applications over 100 simulated sensors
    and a feed of posts, and reads their results with CQL. Then a late reading, a deleted post and a deleted sensor change the
    views, a new view reads a table's history, and a device goes offline.
    Each step is a command that you can run yourself. The servers are stopped at the end.

    Example: fluvial demo --keep
    """
    from fluvial.operations.cluster.java import DISPOSABLE_DATA, JAVA_OPTIONS, QUICK_START

    _replace_settings()
    os.environ.setdefault(JAVA_OPTIONS, QUICK_START if keep else DISPOSABLE_DATA)
    write_inputs()
    # On a new machine, the worker's code must be compiled. Meanwhile, the servers are downloaded and started.
    compiling = subprocess.Popen(
        [sys.executable, "-m", "fluvial", "compile"],
        env=os.environ | {"FLUVIAL_WORKER__DECLARATIONS": str(VIEWS)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        _show_file("Some views of our own, to run beside the shipped ones", VIEWS)
        _run_step("Real servers on this machine, with all these views", "up", "iot", "social", str(VIEWS), "--fresh")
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
    typer.echo(f"To edit the shipped views: {program} infer iot.readings > iot.sql")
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
        FLUVIAL_GATEWAY__PSEUDONYM_KEYS=str(DATA / "pseudonyms.keys"),
    )


def _publish_events(readings: int) -> None:
    _run_step("The building of each sensor", "import", "sensors", str(REGISTRY))
    _run_step(
        f"Simulated events: {SENSORS} sensors, up to 90 s out of order, 1 % sent twice",
        "simulate", "sensors", "--keys", str(SENSORS), "--events", str(readings), "--start", "2026-06-01T06:00:00Z",
        "--disorder", "90", "--duplicates", "0.01",
    )  # fmt: skip
    _show_file("A feed of posts. Their authors get pseudonyms", POSTS)
    _run_command("feed", "ndjson", "--file", str(POSTS))


def _show_results() -> None:
    _run_step(
        "Faust workers compute the views from Kafka, and sinks write them to Cassandra", "run", "--until-caught-up"
    )
    _run_cql({"The first minutes of one sensor": SENSOR_CQL, "The posts with #rain in each minute": HASHTAG_CQL})
    _run_step(
        "The temperature of another sensor", "plot", "sensor_minute", "sensor-0007", "temperature", "--latest", "69"
    )
    _run_step("The temperature in each building from 06:00 to 07:00", "sql", FIRST_HOUR)


def _show_corrections() -> None:
    _show_file("A late event: 99 °C in the east building at 06:03", LATE_READING)
    _run_command("import", "iot.readings", str(LATE_READING))
    _show_file("An author deletes a post", DELETED_POST)
    _run_command("feed", "ndjson", "--file", str(DELETED_POST))
    _show_file("A sensor of the west building is removed", DELETION)
    _run_command("import", "sensors", str(DELETION), "--wait")
    _run_cql({"The minute 06:03 has the late reading": SENSOR_CQL, "The deleted post has left its count": HASHTAG_CQL})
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
    _run_step("A table keeps its events, and can be queried like a view", "sql", STORED_READINGS)
    with VIEWS.open("a", encoding="utf-8") as file:
        file.write(NEW_VIEW)
    typer.secho(f"\nA new view in {VIEWS} is computed from these events", bold=True)
    typer.echo(NEW_VIEW.strip())
    _run_command("apply")
    _run_step("The warmest sensors", "sql", "FROM warmest_sensors ORDER BY mean DESC LIMIT 3")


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


def _run_cql(statements_by_title: dict[str, str]) -> None:
    """Print what any client of Cassandra reads."""
    from fluvial.base.cassandra import connected
    from fluvial.base.output.text_tables import aligned_lines
    from fluvial.settings import load_settings

    with connected(load_settings().cassandra, "read") as session:
        for title, statement in statements_by_title.items():
            typer.secho(f"\n{title}", bold=True)
            typer.secho(f"cqlsh> {statement};", fg="cyan")
            result = session.execute(statement)
            rows = [[f"{cell:.2f}" if isinstance(cell, float) else str(cell) for cell in row] for row in result]
            typer.echo("\n".join(aligned_lines([result.column_names, *rows])))


def write_inputs() -> None:
    """Write the views, the registry of the simulated sensors, the posts, and the three corrections."""
    sensors = [f"sensor-{number:04},{BUILDINGS[number % len(BUILDINGS)]},false\n" for number in range(SENSORS)]
    DATA.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(Path(__file__).with_suffix(".sql"), VIEWS)
    REGISTRY.write_text("sensor_id,building,removed\n" + "".join(sensors), encoding="utf-8")
    DELETION.write_text("sensor_id,building,removed\nsensor-0003,west,true\n", encoding="utf-8")
    LATE_READING.write_text(
        "sensor_id,site,metric,event_time,value\nsensor-0000,site-00,temperature,2026-06-01T06:03:05Z,99\n",
        encoding="utf-8",
    )
    posts = [
        {
            "post_id": str(number),
            "author_id": author,
            "network": "town",
            "event_time": f"2026-06-01T{at}Z",
            "text": text,
        }
        for number, (author, at, text) in enumerate(POSTED, 1)
    ]
    deletion = {
        "post_id": "3",
        "author_id": "cem",
        "network": "town",
        "event_time": "2026-06-01T06:30:00Z",
        "deleted": True,
    }
    POSTS.write_text("".join(f"{json.dumps(post)}\n" for post in posts), encoding="utf-8")
    DELETED_POST.write_text(f"{json.dumps(deletion)}\n", encoding="utf-8")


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
    path = shutil.which("fluvial")
    return "fluvial" if path and Path(path).samefile(called) else shlex.quote(called)
