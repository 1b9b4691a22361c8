"""``fluvial alerts``: list alerts, verify them against their rows, deliver them to a webhook."""

import json
import math
import sys
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.base.output.text_tables import aligned_lines
from fluvial.cli.options import HttpPortOption
from fluvial.cli.settings import settings_and_catalog, settings_for

if TYPE_CHECKING:
    import pyarrow as pa

alerts = typer.Typer(name="alerts", no_args_is_help=True, rich_markup_mode=None)

Rules = Annotated[list[str] | None, typer.Option("--rule", help="Only this rule; can be repeated.")]
Since = Annotated[
    str, typer.Option("--from", help="Start of the time range: 2026-03-01T12:00:00Z, a date, now, or -7d.")
]
Until = Annotated[str | None, typer.Option("--to", help="End of the time range, exclusive. [default: now]")]
Format = Annotated[Literal["table", "json"], typer.Option("--format", help="json is one object per line.")]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.add_typer(alerts)


@alerts.callback()
def _alerts() -> None:
    """List, check and deliver alerts on data.

    Example: fluvial alerts list
    """


@alerts.command("list")
def list_(
    rules: Rules = None,
    key: Annotated[
        str | None, typer.Option(help="Only this key, its parts separated by commas: s1,temperature")
    ] = None,
    state: Annotated[
        Literal["firing", "resolved", "withdrawn", "suppressed", "all"], typer.Option(help="Only alerts in this state.")
    ] = "all",
    since: Annotated[
        str | None,
        typer.Option("--from", help="Only alerts raised since then: 2026-03-01T12:00:00Z, a date, now, or -7d."),
    ] = None,
    until: Annotated[str | None, typer.Option("--to", help="Only alerts raised before then.")] = None,
    fmt: Format = "table",
) -> None:
    """List alerts, newest first.

    Shows when each alert was raised and by which rule, its value, bound and peak, and when it was resolved. Without --from,
    it lists the firing alerts of any age, and the others of the last seven days.

    Example: fluvial alerts list --state firing
    """
    from datetime import UTC, datetime

    from fluvial.base.cassandra import connected
    from fluvial.base.formats.parsing.timestamps import parse_time
    from fluvial.serving.alerts.stored import AlertRanges, list_alerts, rules_with_alerts

    settings, catalog = settings_and_catalog()
    declared = set(catalog.alert_sources)
    now = datetime.now(UTC)
    begin, end = (None if text is None else parse_time(text, now) for text in (since, until))
    with connected(settings.cassandra, "read") as session:
        keyspace = settings.cassandra.keyspace
        wanted = rules or sorted(declared | set(rules_with_alerts(session, keyspace)))
        found = list_alerts(session, keyspace, wanted, AlertRanges.from_bounds(begin, end, now), key=key, state=state)
    if fmt == "json":
        from fluvial.serving.alerts.delivery import body_of

        for row in found.to_pylist():
            sys.stdout.write(json.dumps(json.loads(body_of(row)), ensure_ascii=False) + "\n")
    elif len(found):
        _show(found, declared)
    else:
        typer.echo("no alerts found" + ("" if wanted else ": no rules are declared"), err=True)


@alerts.command()
def check(
    rules: Rules = None,
    since: Since = "-7d",
    until: Until = None,
    correct: Annotated[
        bool, typer.Option("--correct", "--mend", help="Let the workers correct the alerts that differ.")
    ] = False,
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


@alerts.command()
def notify(
    url: Annotated[str | None, typer.Option(help="The URL of the webhook. [setting: alerts.webhook_url]")] = None,
    http_port: HttpPortOption = None,
) -> None:
    """Post every change of an alert to a webhook.

    Alerts are delivered at least once, in order per rule and key, and retried until they are accepted. The responses
    401, 403 and 404 are retried for a limited time. Other 4xx responses except 408, 425 and 429 are final: the alert is
    then kept in fluvial.alerts.dead-letter with the response. Ctrl-C or SIGTERM
    waits for current requests; queued alerts are posted after the next start.

    Example: fluvial alerts notify --url https://example.org/alerts
    """
    from fluvial.services.lifecycle import run_service
    from fluvial.services.notifier import run_notifier

    settings = settings_for({"alerts.webhook_url": url, "watch.port": http_port})
    run_service(settings, run_notifier(settings))


def _show(found: "pa.Table", declared: set[str]) -> None:
    from fluvial.base.output.tabular import printable
    from fluvial.base.query import iso

    heads = ("raised", "state", "severity", "rule", "key", "measure", "value", "bound", "peak", "until")
    rows = [
        (
            iso(r["window_start"]),
            r["state"],
            r["severity"],
            r["rule"] + ("" if r["rule"] in declared else " (not declared)"),
            printable(r["key"]),
            r["measure"] or "silence",
            *("" if math.isnan(r[name]) else f"{r[name]:.6g}" for name in ("value", "bound", "peak")),
            iso(r["resolved_at"]) if r["resolved_at"] else "",
        )
        for r in found.to_pylist()
    ]
    for line in aligned_lines([heads, *rows]):
        typer.echo(line)
