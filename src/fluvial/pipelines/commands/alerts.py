"""``fluvial alerts check``: verify the alerts of rules against their rows."""

import json
from typing import Annotated

import typer

from fluvial.cli.alerts import Format, Rules, alerts
from fluvial.cli.settings import settings_and_catalog

Since = Annotated[
    str, typer.Option("--from", help="Start of the time range: 2026-03-01T12:00:00Z, a date, now, or -7d.")
]
Until = Annotated[str | None, typer.Option("--to", help="End of the time range, exclusive. [default: now]")]


def check(
    rules: Rules = None,
    since: Since = "-7d",
    until: Until = None,
    correct: Annotated[bool, typer.Option("--correct", help="Let the workers correct the alerts that differ.")] = False,
    fmt: Format = "table",
) -> None:
    """Verify stored alerts against the final rows in Cassandra.

    The alerts are recomputed by independent code, which is slow. Silence rules are skipped: rows do not contain the
    times of all events. The exit code is 1 if anything differs. Workers correct alerts by themselves after late events and
    replays. --correct asks them to do so for the alerts that still differ, for example after rows were changed by hand.

    Example: fluvial alerts check --from 2026-03-01 --to 2026-03-08
    """
    import asyncio

    from fluvial.base.cassandra import connected
    from fluvial.pipelines.alerts.check import WrongAlert, check_alerts, request_corrections
    from fluvial.serving.alerts.stored import time_range

    settings, catalog = settings_and_catalog()
    differs, corrections = False, list[WrongAlert]()
    with connected(settings.cassandra, "read") as session:
        for found in check_alerts(session, settings.cassandra.keyspace, catalog, rules or (), time_range(since, until)):
            differs |= bool(found.not_correctable if correct else found.differences)
            corrections += found.correctable
            if fmt == "json":
                named = {"rule": found.rule, "rows": found.rows, "alerts": found.alerts, "left_out": found.left_out}
                typer.echo(json.dumps(named | {"differences": list(found.differences)}))
                continue
            summary = (
                found.left_out or f"{found.rows:,} final rows, {found.alerts:,} alerts, {len(found.differences)} differ"
            )
            typer.echo(f"{found.rule}: {summary}")
            for line in found.differences[:20]:
                typer.echo(f"  {line}")
            for line in found.not_correctable[:20] if correct else ():
                typer.echo(f"  not corrected: {line}")
    if correct and corrections:
        asyncio.run(request_corrections(settings, catalog, corrections))
        typer.echo(f"{len(corrections):,} alerts will be corrected when a worker and a sink run", err=True)
    if differs:
        raise typer.Exit(1)


def register() -> None:
    """Add the command to the group ``alerts``, after ``list``."""
    if all(command.callback is not check for command in alerts.registered_commands):  # applications share the group
        alerts.registered_commands.insert(1, typer.models.CommandInfo(callback=check))
