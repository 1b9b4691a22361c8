"""Formats ``fluvial status --all`` and ``--format json``, and runs the continuous display of ``--watch``.

There are three inputs: ``servers`` are the processes of the local cluster, a `Status` has what Kafka, the registry and Cassandra
report about themselves, and a `DeploymentStatus` (named ``overview`` or ``view`` here) has the tables, views and problems. In the
latter, ``aside`` has the sizes of the dead-letter topics, and a server's ``told`` is its short description.
"""

import contextlib
import json
import select
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_millis
from fluvial.cli.console import columns
from fluvial.cli.cost_tables import format_costs
from fluvial.cli.ledger_table import LedgerRow, format_ledger
from fluvial.cli.status_summary import UNLIMITED, format_summary
from fluvial.deployment.monitoring.observations import DeploymentStatus
from fluvial.deployment.monitoring.problems import format_age
from fluvial.deployment.monitoring.server_status import (
    CassandraStatus,
    KafkaStatus,
    NotAnswering,
    RegistryStatus,
    Status,
)
from fluvial.operations.cluster import ServerStatus
from fluvial.secret_texts import mask_credentials

if TYPE_CHECKING:
    from fluvial.base.transport.lease_topic import LeaseHolder
    from fluvial.deployment.monitoring.observer import DeploymentObserver

_OBSERVED_PARTS = (
    "problems",
    "unapplied_files",
    "paused_inputs",
    "failing_tasks",
    "incomplete_views",
    "paused_views",
    "view_costs",
    "stored_tables",
    "freshness",
)


def status_as_json(
    servers: Sequence[ServerStatus],
    status: Status,
    overview: DeploymentStatus,
    running_command: "LeaseHolder | None" = None,
) -> str:
    """Format everything as one JSON object; an unavailable server is ``{"reason": …}``."""
    parts = {"servers": [asdict(s) for s in servers], **asdict(status)}
    parts |= {name: value for name, value in overview.as_dict().items() if name in _OBSERVED_PARTS}
    parts["open_dead_letters"] = overview.inspection.open_dead_letters
    parts["running_command"] = running_command.as_json() if running_command else None
    return json.dumps(parts, indent=2, default=str)


def status_as_text(servers: Sequence[ServerStatus], status: Status, overview: DeploymentStatus) -> str:
    """Format all servers, topics, groups, tables and views as aligned columns."""
    parts = [_servers(servers)] if servers else []
    parts.append(_describe("Kafka", status.kafka, _kafka))
    parts.append(_describe("Registry", status.registry, _registry))
    parts.append(_describe("Cassandra", status.cassandra, _cassandra))
    return "\n\n".join([*parts, *_format_tables_and_views(overview)])


def _format_tables_and_views(view: DeploymentStatus) -> Iterator[str]:
    if view.stored_tables:
        rows = [(table.name, table.topic, f"{table.rows:,}", f"{table.behind:,}") for table in view.stored_tables]
        yield columns(("STORED TABLE", "TOPIC", "ROWS", "BEHIND"), rows)
    yield from (f"Warning: {warning}." for table in view.stored_tables for warning in table.warnings)
    if view.freshness:
        times = [(one.view, _format_time(one.complete_through), one.waiting_for or "") for one in view.freshness]
        yield columns(("VIEW", "COMPLETE THROUGH", "WAITING FOR"), times)
    if view.view_costs:
        yield "\n".join(format_costs("COST OF VIEW", {cost.view: asdict(cost.total) for cost in view.view_costs}))
    if view.ledger:
        yield format_ledger(
            [LedgerRow(one.name, one.topic, one, {"behind": one.behind}, one.adds_up) for one in view.ledger]
        )
    if letters := [(one.topic, f"{one.dead_letters:,}") for one in view.aside if one.dead_letters]:
        yield columns(("TOPIC", "DEAD LETTERS"), letters)
    yield from (f"Warning: {one.problem}: {one.reason}." for one in view.paused_views)
    yield from (f"Warning: {one.problem}.\n{one.hint}." for one in view.incomplete_views)


def _format_time(time_ms: int | None) -> str:
    return "unknown" if time_ms is None else iso_millis(datetime_from_ms(time_ms))


def _servers(servers: Sequence[ServerStatus]) -> str:
    rows = [
        (
            s.name,
            "running" if s.running else "stopped",
            s.pid or "",
            ", ".join(f"{purpose} {port}" for purpose, port in s.ports.items()),
            f"{s.memory_mb:.0f} MiB" if s.memory_mb else "",
        )
        for s in servers
    ]
    return columns(("SERVER", "STATE", "PID", "PORTS", "MEMORY"), rows)


def _describe[T](name: str, status: T | NotAnswering, as_text: Callable[[T], str]) -> str:
    return f"{name} does not answer: {status.reason}" if isinstance(status, NotAnswering) else as_text(status)


def _kafka(kafka: KafkaStatus) -> str:
    parts = [f"Kafka: {', '.join(kafka.brokers)}"]
    if rows := [(t.name, t.partitions, t.replicas, t.under_replicated or "", f"{t.records:,}") for t in kafka.topics]:
        parts.append(columns(("TOPIC", "PARTITIONS", "REPLICAS", "UNDER-REPLICATED", "OFFSETS"), rows))
    if lags := [(group.group, group.state, group.topic, f"{group.lag:,}") for group in kafka.groups]:
        parts.append(columns(("GROUP", "STATE", "TOPIC", "LAG"), lags))
    return "\n\n".join(parts)


def _registry(registry: RegistryStatus) -> str:
    return f"Registry: {mask_credentials(registry.url)}, {len(registry.subjects)} subjects"


def _cassandra(cassandra: CassandraStatus) -> str:
    nodes = columns(
        ("NODE", "STATE", "DATACENTER", "VERSION"),
        [(n.address, "up" if n.up else "down", n.datacenter, n.version) for n in cassandra.nodes],
    )
    if not cassandra.tables:
        return f"{nodes}\n\nKeyspace {cassandra.keyspace}: no Cassandra tables yet; `fluvial init` creates them"
    rows = [(f"{cassandra.keyspace}.{t.name}", "" if t.mebibytes is None else t.mebibytes) for t in cassandra.tables]
    return f"{nodes}\n\n{columns(('TABLE', 'MIB'), rows)}"


def watch(
    observer: "DeploymentObserver",
    every_seconds: float,
    output: str,
    as_text: Callable[[DeploymentStatus], str] = format_summary,
) -> None:
    """Show the deployment at regular intervals: in place on a terminal, otherwise appended (JSON: one line each)."""
    with contextlib.suppress(KeyboardInterrupt):
        if sys.stdout.isatty() and output == "text":
            _on_terminal(observer, every_seconds, as_text)
            return
        while True:
            view = observer.observe()
            sys.stdout.write(json.dumps(view.as_dict()) + "\n" if output == "json" else as_text(view) + "\n\n")
            sys.stdout.flush()
            time.sleep(every_seconds)


def _on_terminal(
    observer: "DeploymentObserver", every_seconds: float, as_text: Callable[[DeploymentStatus], str]
) -> None:
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    with _keys() as pressed, Live(console=Console(), screen=True, auto_refresh=False) as live:
        live.update(Text("loading …"), refresh=True)
        while True:
            view = observer.observe()
            style = "bold red" if view.problems else "bold green"
            head, _, rest = as_text(view).partition("\n")
            live.update(
                Text.assemble((head, style), f"   q: quit\n{rest}", no_wrap=True, overflow="crop"),
                refresh=True,
            )
            if pressed(every_seconds) in ("q", "Q", "\x03", "\x1b"):
                return


def _sleep(seconds: float) -> str:
    time.sleep(seconds)
    return ""


@contextlib.contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits up to the given seconds for a key, and returns it or an empty string."""
    if not sys.stdin.isatty():
        yield _sleep
        return
    import termios
    import tty

    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)

    def pressed(seconds: float) -> str:
        ready, _, _ = select.select([sys.stdin], [], [], seconds)
        return sys.stdin.read(1) if ready else ""

    try:
        tty.setcbreak(terminal)
        yield pressed
    finally:
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)


def format_details(view: DeploymentStatus) -> str:
    """Format the screen of ``--watch --all``: the whole summary, and then topics with rates, lag, tables and views."""
    parts = [format_summary(view, UNLIMITED), "\n".join(f"{s.name:<10} {s.state:<4}  {s.told}" for s in view.servers)]
    if topics := [one for one in view.topics if one.role in ("external", "events", "rekeyed", "results")]:
        rows = [
            (t.name, t.role, f"{t.records:,}", _format_rate(t.per_second), t.under_replicated or "") for t in topics
        ]
        parts.append(columns(("TOPIC", "ROLE", "OFFSETS", "NEW PER SECOND", "UNDER-REPLICATED"), rows))
    if view.groups:
        lags = [
            (g.group, g.state, g.members, g.topic, f"{g.lag:,}", format_age(g.lag_seconds), _format_rate(g.per_second))
            for g in view.groups
        ]
        parts.append(columns(("GROUP", "STATE", "MEMBERS", "TOPIC", "LAG", "WAITS FOR", "HANDLED PER SECOND"), lags))
    return "\n\n".join([*parts, *_format_tables_and_views(view)])


def _format_rate(per_second: float | None) -> str:
    return "" if per_second is None else f"{per_second:,.0f}"
