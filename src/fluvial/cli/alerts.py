"""``fluvial alerts``: list alerts, and deliver them to a webhook."""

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
Format = Annotated[Literal["table", "json"], typer.Option("--format", help="json is one object per line.")]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.add_typer(alerts)


@alerts.callback()
def _alerts() -> None:
    """List and deliver alerts on data.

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
    from fluvial.serving.alerts.delivery import body_of
    from fluvial.serving.alerts.stored import AlertRanges, list_alerts, rules_with_alerts

    settings, catalog = settings_and_catalog()
    declared = set(catalog.alert_sources)
    now = datetime.now(UTC)
    begin, end = (None if text is None else parse_time(text, now) for text in (since, until))
    with connected(settings.cassandra, "read") as session:
        keyspace = settings.cassandra.keyspace
        rule_names = rules or sorted(declared | set(rules_with_alerts(session, keyspace)))
        listed = list_alerts(
            session, keyspace, rule_names, AlertRanges.from_bounds(begin, end, now), key=key, state=state
        )
    if fmt == "json":
        for row in listed.to_pylist():
            sys.stdout.write(json.dumps(json.loads(body_of(row)), ensure_ascii=False) + "\n")
    elif len(listed):
        _show(listed, declared)
    else:
        typer.echo("no alerts found" + ("" if rule_names else ": no rules are declared"), err=True)


@alerts.command()
def notify(
    url: Annotated[
        str | None, typer.Option(help="The URL of the webhook, unless it is a secret. [setting: alerts.webhook_url]")
    ] = None,
    http_port: HttpPortOption = None,
) -> None:
    """Post every change of an alert to a webhook.

    Alerts are delivered at least once, in order per rule and key, and retried until they are accepted. The responses
    401, 403 and 404 are retried for a limited time. Other 4xx responses except 408, 425 and 429 are final: the alert is
    then kept in fluvial.alerts.dead-letter with the response. Ctrl-C or SIGTERM
    waits for current requests; queued alerts are posted after the next start.

    Example: fluvial alerts notify --url http://127.0.0.1:9000/alerts
    """
    from fluvial.services.lifecycle import run_service
    from fluvial.services.notifier import run_notifier

    settings = settings_for({"alerts.webhook_url": url, "watch.port": http_port})
    run_service(settings, run_notifier(settings))


def _show(listed: "pa.Table", declared: set[str]) -> None:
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
        for r in listed.to_pylist()
    ]
    for line in aligned_lines([heads, *rows]):
        typer.echo(line)
