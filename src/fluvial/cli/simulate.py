"""``fluvial simulate``: made-up events for declared tables, or for the shipped applications."""

import shlex
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.settings import query_settings

if TYPE_CHECKING:
    from fluvial.producers.simulation import SimulationKind, SimulationProgress, SimulationRequest
    from fluvial.settings import Settings
    from fluvial.stream_apps.declare.sql.definitions import SqlTable
    from fluvial.stream_apps.plan.graph import Catalog

REPORT_SECONDS = 1.0
SHIPPED_KEYS = 1_000
# Few enough to watch on the web page.
TABLE_KEYS = 10
TABLE_RATE = 10.0


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(simulate)


def simulate(
    tables: Annotated[
        list[str] | None,
        typer.Argument(help="Declared tables; or sensors or posts, for the events of the shipped applications."),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(help="Events per second in total. [default: as fast as possible; for tables without an end, 10]"),
    ] = None,
    keys: Annotated[
        int | None,
        typer.Option(min=1, help="Number of values of each key. [default: 10 for tables, 1000 sensors or authors]"),
    ] = None,
    events: Annotated[int | None, typer.Option(min=0, help="Stop after this number of events.")] = None,
    duration: Annotated[float | None, typer.Option(min=0, help="Stop after this many seconds of event time.")] = None,
    start: Annotated[
        str | None,
        typer.Option(
            help="First event time, ISO 8601 with a time zone. [default: now; without --rate, the last event is now]"
        ),
    ] = None,
    disorder: Annotated[float, typer.Option(min=0, help="Maximum delay of an event in seconds.")] = 0.0,
    duplicates: Annotated[float, typer.Option(min=0, max=1, help="Fraction of events that are sent twice.")] = 0.0,
    seed: Annotated[int, typer.Option(help="Seed of the random events.")] = 1,
    topic: Annotated[
        str | None, typer.Option(help="The topic of sensors or posts. [default: iot.readings or social.posts]")
    ] = None,
) -> None:
    """Send simulated events to tables.

    Their values suit the names, types and checks of the columns. Tables get the same keys, so that joins match. Views and
    alerts count these events like real ones; the command prints how to remove them.

    With --start, the same seed produces identical events at any rate. Without it, event times follow the clock at
    --rate. Ctrl-C stops the simulation after all sent events are acknowledged.

    Example: fluvial simulate readings meters

    Example: fluvial simulate readings meters --duration 86400

    Example: fluvial simulate sensors --rate 5000 --keys 200 --disorder 10 --duplicates 0.01
    """
    from fluvial.producers.simulation import SimulationRequest
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    start_ms = None if start is None else _parse_start(start)
    settings = query_settings()
    catalog = load_applied_catalog(settings)
    kind = _choose_kind(catalog, tables or [], topic)
    keys = keys or (TABLE_KEYS if kind == "tables" else SHIPPED_KEYS)
    request = SimulationRequest(kind, seed, keys, rate, events, duration, start_ms, disorder, duplicates)
    if kind == "tables":
        done = _simulate_tables(settings, catalog, tables or [], request)
    else:
        done = _simulate_shipped(settings, catalog, topic, request)
    if sys.stderr.isatty():
        sys.stderr.write("\n")
    noun = "simulated events" if kind == "tables" else "events"
    typer.echo(
        f"{done.events:,} {noun} in {done.seconds:.1f} s, {done.events / max(done.seconds, 1e-9):,.0f} events/s,"
        f" {done.acknowledged:,} acknowledged"
    )


def _choose_kind(catalog: "Catalog", names: Sequence[str], topic: str | None) -> "SimulationKind":
    """Return whether the arguments mean declared tables, or the shipped simulation of "sensors" or "posts".

    A table can have one of these names too. If the built-in topic also exists, the table is only meant if ``--topic`` names it.
    """
    from fluvial.services.simulation import TOPICS

    kinds: list[SimulationKind] = ["sensors", "posts"]
    for kind in kinds:
        if list(names) == [kind]:
            has_shipped_topic = catalog.kafka.topic(TOPICS[kind]) in catalog.event_topics
            means_table = topic == kind or (topic is None and not has_shipped_topic)
            return "tables" if kind in catalog.tables and means_table else kind
    if topic is not None:
        raise typer.BadParameter("a table has its own topic; remove this option", param_hint="--topic")
    return "tables"


def _simulate_shipped(
    settings: "Settings", catalog: "Catalog", topic: str | None, request: "SimulationRequest"
) -> "SimulationProgress":
    import asyncio

    from fluvial.producers.simulation import plan_simulation
    from fluvial.services.simulation import simulate as publish

    plan = plan_simulation(request, time.time_ns() // 1_000_000)
    return asyncio.run(publish(settings, catalog, plan, topic=topic, report=_build_reporter()))


def _simulate_tables(
    settings: "Settings", catalog: "Catalog", names: Sequence[str], request: "SimulationRequest"
) -> "SimulationProgress":
    import asyncio

    from fluvial.services.simulation import publish_simulation
    from fluvial.services.table_simulation import TableSimulation, find_tables, list_joined_tables

    tables = find_tables(catalog, names)
    is_endless = request.events is None and request.duration_seconds is None
    if is_endless and request.rate is None:
        request = replace(request, rate=TABLE_RATE)
    simulation = TableSimulation(settings, catalog, tables, request)

    table_names = [table.name for table in tables]
    ending = ", until Ctrl-C" if is_endless else ""
    typer.echo(f"Sending simulated events to {', '.join(table_names)}{ending}. Their values are made up.", err=True)
    if joined_names := list_joined_tables(catalog, tables):
        command = " ".join(["fluvial simulate", *table_names, *joined_names])
        typer.echo(f"Views also read {', '.join(joined_names)}. For joins to match: {command}", err=True)
    write_ids = {table.topic: _protect(settings, table, simulation.build_deletion(table)) for table in tables}
    plan = simulation.start(write_ids)
    return asyncio.run(publish_simulation(settings, plan, simulation.encode, _build_reporter()))


def _protect(settings: "Settings", table: "SqlTable", deletion: str | None) -> str:
    """Print how to remove the simulated rows of a table, and return the id for their records."""
    from fluvial.operations.backups.protected_writes import protect_write

    protection = protect_write(settings, table.name, "import")
    if protection.statement:
        advice = protection.note
    elif deletion is None:
        advice = f"{protection.note} To remove the rows, use DELETE in `fluvial sql`."
    else:
        advice = f"To remove them: fluvial sql {_quote_for_shell(deletion)}"
    typer.echo(f"{table.name}: {advice}", err=True)
    return protection.statement


def _quote_for_shell(statement: str) -> str:
    """Double quotes are easier to read than what `shlex` makes of a statement with texts."""
    return shlex.quote(statement) if set(statement) & set('"$`\\!') else f'"{statement}"'


def _parse_start(text: str) -> int:
    from fluvial.producers.convert.times import parse_time_ms

    start_ms = parse_time_ms(text)
    if start_ms is None:
        raise typer.BadParameter(f"invalid time {text!r}: use e.g. 2026-01-01T00:00:00Z", param_hint="--start")
    return start_ms


def _build_reporter() -> Callable[["SimulationProgress"], None]:
    """Return a function that shows progress on stderr: an updated line on a terminal, otherwise one per ten seconds."""

    terminal = sys.stderr.isatty()
    every = REPORT_SECONDS if terminal else 10 * REPORT_SECONDS
    shown = {"seconds": 0.0, "events": 0}

    def report(p: "SimulationProgress") -> None:
        passed = p.seconds - shown["seconds"]
        if passed < every:
            return
        now = (p.events - shown["events"]) / passed
        text = f"{p.seconds:7.1f} s  {p.events:>13,} events  {now:>10,.0f} events/s  {p.acknowledged:>13,} acknowledged"
        sys.stderr.write(f"\r{text}" if terminal else f"{text}\n")
        sys.stderr.flush()
        shown.update(seconds=p.seconds, events=p.events)

    return report
