"""``fluvial demo``: the whole pipeline on real servers."""

import gzip
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Annotated

import typer

from fluvial.cli.console import progress

FOLDER = Path(".fluvial") / "demo"
IMAGE = Path(".fluvial") / "demo-data" / "sensors.png"
KEYS = Path(".fluvial") / "demo-data" / "pseudonyms.keys"
REGISTRY = Path(".fluvial") / "demo-data" / "sensors.csv"
LATE_READING = Path(".fluvial") / "demo-data" / "late.csv"
DECLARATION = "fluvial.cli.demo_declaration"
# Nearly every edit makes four rows. Writing those of the whole day would take half a minute on two cores.
FIRST_EDIT = "2015-09-12T18:00"
SENSORS = 100
BUILDINGS = ("east", "north", "south", "west")
# 69 minutes of readings, so that the first hour is final.
EVENTS = 165_000
FIRST_HOUR = (
    "SELECT building, readings::INT AS readings, mean, max FROM building_hour "
    "WHERE metric = 'temperature' AND window_start = '2026-06-01 06:00' ORDER BY building"
)


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(demo)


def demo(
    keep: Annotated[bool, typer.Option("--keep", help="Keep the servers running.")] = False,
    events: Annotated[int, typer.Option(help="Number of sensor readings to simulate.", min=1000)] = EVENTS,
) -> None:
    """Run the whole pipeline on this machine.

    Starts Kafka, a schema registry and Cassandra in `.fluvial/demo`, publishes 10,853 real Wikipedia edits and
    simulated readings of 100 sensors (out of order, some sent twice, some late), aggregates them, and shows the tables.
    A pipeline of its own joins a lookup table; SQL shows its rows before and after a late reading is repaired.
    Each step is a command that you can run yourself. The servers are stopped at the end.

    Example: fluvial demo --keep
    """
    from fluvial.cluster.artifacts import wikipedia_edits
    from fluvial.cluster.java import DISPOSABLE_DATA, JAVA_OPTIONS, QUICK_START

    environment = {
        k: v
        for k, v in os.environ.items()
        if not k.startswith("FLUVIAL_") or k in ("FLUVIAL_CACHE_DIR", "FLUVIAL_JAVA")
    }
    environment |= {
        "FLUVIAL_CLUSTER_DIR": str(FOLDER),
        "FLUVIAL_GATEWAY__PSEUDONYM_KEYS": str(KEYS),
        "FLUVIAL_LOG_LEVEL": "warning",
        "FLUVIAL_WORKER__DECLARATIONS": DECLARATION,
    }
    environment.setdefault(JAVA_OPTIONS, QUICK_START if keep else DISPOSABLE_DATA)
    # On a new machine, the first worker compiles code for a minute. The steps before it mostly wait for servers.
    compiling = subprocess.Popen(
        [sys.executable, "-m", "fluvial", "compile", "--only-declared"],
        env=environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )

    def step(title: str, *arguments: str) -> None:
        typer.secho(f"\n{title}", bold=True)
        typer.secho("$ fluvial " + " ".join(map(quote, arguments)), fg="cyan")
        sys.stdout.flush()
        done = subprocess.run([sys.executable, "-m", "fluvial", *arguments], env=environment, check=False)  # noqa: S603
        if done.returncode != 0:
            raise typer.Exit(done.returncode)

    try:
        with progress() as report:
            edits = wikipedia_edits(FOLDER.parent / "demo-data", report)
        keep_edits_from(edits, FIRST_EDIT)
        write_inputs()
        step("Real servers on this machine", "up", "--fresh")
        typer.secho(f"\nA declaration beside the shipped pipelines (worker.declarations = {DECLARATION})", bold=True)
        typer.echo(Path(__file__).with_name("demo_declaration.py").read_text(encoding="utf-8"), nl=False)
        step("Topics, schemas and tables", "init", "--quiet")
        step("The building of each sensor", "lookups", "load", "sensors", str(REGISTRY))
        step(
            "Real events: six hours of edits in 50 Wikipedias (channel → network, user → author, page → hashtag)",
            "import", "social.posts", str(edits), "--format", "ndjson", "--map", "author_id=user",
            "--map", "network=channel", "--map", "hashtags=page", "--map", "text=comment", "--map", "event_time=time",
            "--hash", "post_id=time,user,page", "--complete",
        )  # fmt: skip
        step(
            f"Simulated events: {SENSORS} sensors, up to 90 s out of order, 1 % sent twice",
            "simulate", "sensors", "--keys", str(SENSORS), "--events", str(events), "--start", "2026-06-01T06:00:00Z",
            "--disorder", "90", "--duplicates", "0.01",
        )  # fmt: skip
        compiling.wait()
        step("Aggregate in event time and write all results to Cassandra", "run", "--until-caught-up")
        step(
            "Trending pages in English Wikipedia per hour",
            "query", "trending_hour", "#en.wikipedia", "--from", "2015-09-12T18:00Z", "--to", "2015-09-12T21:00Z",
            "--columns", "window_start,sum,top,top_counts,final",
        )  # fmt: skip
        step(
            "Results of one sensor per minute, without the duplicates",
            "query", "sensor_minute", "sensor-0007", "temperature", "--from", "2026-06-01T06:00Z", "--to", "2026-06-01T06:10Z",
            "--columns", "window_start,count,mean,min,max,p95,duplicates,final",
        )  # fmt: skip
        step(
            "The same as a chart",
            "plot", "sensor_minute", "sensor-0007", "temperature", "--from", "2026-06-01T06:00Z", "--to", "2026-06-01T07:00Z",
        )  # fmt: skip
        step(
            "As an image, with another sensor",
            "plot", "sensor_minute", "sensor-0007", "temperature", "--key", "sensor-0011,temperature",
            "--from", "2026-06-01T06:00Z", "--to", "2026-06-01T07:00Z", "--output", str(IMAGE),
        )  # fmt: skip
        step("SQL: the temperature in each building from 06:00 to 07:00", "sql", FIRST_HOUR)
        step(
            "A late event: 99 °C in the east building at 06:03, whose windows have closed",
            "import", "iot.readings", str(LATE_READING),
        )  # fmt: skip
        step("Workers repair the sensor's rows, and then the building's", "run", "--until-caught-up")
        step("The east building has one more reading, and a new maximum", "sql", FIRST_HOUR)
        step("Where every record went", "ledger")
    finally:
        compiling.kill()
        if not keep:
            typer.secho("\nStopping the servers", bold=True)
            subprocess.run([sys.executable, "-m", "fluvial", "down"], env=environment, check=False)
    program = program_name()
    if keep:
        here = f"FLUVIAL_CLUSTER_DIR={FOLDER} FLUVIAL_WORKER__DECLARATIONS={DECLARATION} {program}"
        typer.echo(
            f"\nThe servers are running. View the results in a browser: {here} api\nStop the servers: {here} down"
        )
    else:
        typer.echo(
            f"The image is in {IMAGE}. To keep the servers and view the results in a browser: {program} demo --keep"
        )


def keep_edits_from(file: Path, first_time: str) -> None:
    """Remove the earlier edits from a file of `wikipedia_edits`."""
    lines = gzip.decompress(file.read_bytes()).splitlines(keepends=True)
    kept = [line for line in lines if json.loads(line)["time"] >= first_time]
    file.write_bytes(gzip.compress(b"".join(kept), compresslevel=1))


def write_inputs() -> None:
    """Write the registry of the simulated sensors, and the reading that arrives late."""
    lines = [f"sensor-{number:04},{BUILDINGS[number % len(BUILDINGS)]}\n" for number in range(SENSORS)]
    REGISTRY.parent.mkdir(parents=True, exist_ok=True)
    REGISTRY.write_text("sensor_id,building\n" + "".join(lines), encoding="utf-8")
    LATE_READING.write_text(
        "sensor_id,site,metric,event_time,value\nsensor-0000,site-00,temperature,2026-06-01T06:03:05Z,99\n",
        encoding="utf-8",
    )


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
