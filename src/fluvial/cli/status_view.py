"""The details and the JSON of ``fluvial status``, and its continuous display."""

import contextlib
import json
import select
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_millis
from fluvial.cli.console import columns
from fluvial.cli.cost_tables import format_costs
from fluvial.cli.status_summary import UNLIMITED, format_summary
from fluvial.deployment.monitoring.problems import format_age
from fluvial.deployment.monitoring.servers import CassandraStatus, KafkaStatus, NotAnswering, RegistryStatus, Status
from fluvial.operations.cluster import ServerStatus
from fluvial.secret_texts import mask_credentials

if TYPE_CHECKING:
    from fluvial.base.transport.lease_topic import LeaseHolder
    from fluvial.deployment.monitoring.incomplete import IncompleteView
    from fluvial.deployment.monitoring.observations import DeploymentStatus
    from fluvial.deployment.monitoring.observer import DeploymentObserver
    from fluvial.deployment.monitoring.paused_views import PausedView
    from fluvial.deployment.monitoring.stored_tables import StoredTableStatus
    from fluvial.deployment.monitoring.view_costs import ViewCost
    from fluvial.stream_apps.views.freshness.tracking import ViewFreshness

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


@dataclass(frozen=True, slots=True)
class SqlStatus:
    """The state of tables and views."""

    incomplete_views: "Sequence[IncompleteView]" = ()
    stored_tables: "Sequence[StoredTableStatus]" = ()
    freshness: "Sequence[ViewFreshness]" = ()
    paused_views: "Sequence[PausedView]" = ()
    view_costs: "Sequence[ViewCost]" = ()

    @classmethod
    def from_overview(cls, view: "DeploymentStatus") -> "SqlStatus":
        """Take the status from an observation of the whole deployment."""
        return cls(view.incomplete_views, view.stored_tables, view.freshness, view.paused_views, view.view_costs)


_WITHOUT_SQL = SqlStatus()


def status_as_json(
    servers: Sequence[ServerStatus],
    status: Status,
    overview: "DeploymentStatus",
    running_command: "LeaseHolder | None" = None,
) -> str:
    """Format everything as one JSON object; an unavailable server is ``{"reason": …}``."""
    parts = {"servers": [asdict(s) for s in servers], **asdict(status)}
    parts |= {name: value for name, value in overview.as_dict().items() if name in _OBSERVED_PARTS}
    parts["open_dead_letters"] = overview.inspection.open_dead_letters
    parts["running_command"] = running_command.as_json() if running_command else None
    return json.dumps(parts, indent=2, default=str)


def status_as_text(
    servers: Sequence[ServerStatus],
    status: Status,
    sql: SqlStatus = _WITHOUT_SQL,
) -> str:
    """Format everything as aligned columns."""
    parts = [_servers(servers)] if servers else []
    parts.append(_describe("Kafka", status.kafka, _kafka))
    parts.append(_describe("Registry", status.registry, _registry))
    parts.append(_describe("Cassandra", status.cassandra, _cassandra))
    parts += _format_stored_tables(sql.stored_tables)
    parts += _format_freshness(sql.freshness)
    parts += _format_view_costs(sql.view_costs)
    parts += [f"Warning: {view.problem}: {view.reason}." for view in sql.paused_views]
    parts += [f"Warning: {view.problem}.\n{view.hint}." for view in sql.incomplete_views]
    return "\n\n".join(parts)


def _format_stored_tables(tables: "Sequence[StoredTableStatus]") -> list[str]:
    rows = [(table.name, table.topic, f"{table.rows:,}", f"{table.behind:,}") for table in tables]
    warnings = [f"Warning: {warning}." for table in tables for warning in table.warnings]
    return [columns(("STORED TABLE", "TOPIC", "ROWS", "BEHIND"), rows), *warnings] if rows else []


def _format_freshness(views: "Sequence[ViewFreshness]") -> list[str]:
    rows = [(one.view, _format_complete_through(one) or "unknown", one.waiting_for or "") for one in views]
    return [columns(("VIEW", "COMPLETE THROUGH", "WAITING FOR"), rows)] if rows else []


def _format_view_costs(costs: "Sequence[ViewCost]") -> list[str]:
    totals = {cost.view: asdict(cost.total) for cost in costs}
    return ["\n".join(format_costs("COST OF VIEW", totals))] if totals else []


def _format_complete_through(freshness: "ViewFreshness") -> str | None:
    return None if freshness.complete_through is None else iso_millis(datetime_from_ms(freshness.complete_through))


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
    lines = [f"Kafka: {', '.join(kafka.brokers)}"]
    if kafka.topics:
        rows = [(t.name, t.partitions, t.replicas, t.under_replicated or "", f"{t.records:,}") for t in kafka.topics]
        lines += ["", columns(("TOPIC", "PARTITIONS", "REPLICAS", "UNDER-REPLICATED", "OFFSETS"), rows)]
    if kafka.groups:
        lines += [
            "",
            columns(
                ("GROUP", "STATE", "TOPIC", "LAG"), [(g.group, g.state, g.topic, f"{g.lag:,}") for g in kafka.groups]
            ),
        ]
    return "\n".join(lines)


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
    look: "DeploymentObserver",
    every_seconds: float,
    output: str,
    as_text: "Callable[[DeploymentStatus], str]" = format_summary,
) -> None:
    """Show the deployment at regular intervals: in place on a terminal, otherwise appended (JSON: one line each)."""
    with contextlib.suppress(KeyboardInterrupt):
        if sys.stdout.isatty() and output == "text":
            _on_terminal(look, every_seconds, as_text)
            return
        while True:
            view = look.observe()
            sys.stdout.write(json.dumps(view.as_dict()) + "\n" if output == "json" else as_text(view) + "\n\n")
            sys.stdout.flush()
            time.sleep(every_seconds)


def _on_terminal(
    look: "DeploymentObserver", every_seconds: float, as_text: "Callable[[DeploymentStatus], str]"
) -> None:
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    with _keys() as pressed, Live(console=Console(), screen=True, auto_refresh=False) as live:
        live.update(Text("loading …"), refresh=True)
        while True:
            view = look.observe()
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


def format_details(view: "DeploymentStatus") -> str:
    """Format the whole summary, and then topics with rates, lag and the ledger."""
    servers = "\n".join(f"{s.name:<10} {s.state:<4}  {s.told}" for s in view.servers)
    return "\n\n".join([format_summary(view, UNLIMITED), servers, *_parts(view)])


def _parts(view: "DeploymentStatus") -> Iterator[str]:
    topics = [t for t in view.topics if t.role in ("external", "events", "rekeyed", "results")]
    if topics:
        lacking = any(t.under_replicated for t in topics)
        rows = [
            (t.name, t.role, f"{t.records:,}", _rate(t.per_second), *([t.under_replicated or ""] if lacking else []))
            for t in topics
        ]
        heads = ("TOPIC", "ROLE", "OFFSETS", "NEW PER SECOND", *(["UNDER-REPLICATED"] if lacking else []))
        yield columns(heads, rows)
    if view.groups:
        rows = [
            (
                g.group, g.state, g.members, g.topic, f"{g.lag:,}", format_age(g.lag_seconds), _rate(g.per_second),
            )
            for g in view.groups
        ]  # fmt: skip
        heads = ("GROUP", "STATE", "MEMBERS", "TOPIC", "LAG", "WAITS FOR", "HANDLED PER SECOND")
        yield columns(heads, rows)
    yield from _format_stored_tables(view.stored_tables)
    yield from _format_freshness(view.freshness)
    yield from _format_view_costs(view.view_costs)
    if view.ledger:
        filtered = any(x.filtered for x in view.ledger)
        rows = [
            (
                x.name, x.topic, f"{x.records:,}", f"{x.marks:,}", f"{x.aggregated:,}", f"{x.duplicates:,}",
                f"{x.dead_lettered:,}", *([f"{x.filtered:,}"] if filtered else []),
                f"{x.behind:,}", "yes" if x.adds_up else "NO",
            )
            for x in view.ledger
        ]  # fmt: skip
        heads = (
            "NAME", "TOPIC", "RECORDS", "MARKS", "AGGREGATED", "DUPLICATES", "DEAD-LETTERED",
            *(["FILTERED"] if filtered else []), "BEHIND", "ADDS UP",
        )  # fmt: skip
        yield columns(heads, rows)
    if letters := [(a.topic, f"{a.dead_letters:,}") for a in view.aside if a.dead_letters]:
        yield columns(("TOPIC", "DEAD LETTERS"), letters)


def _rate(per_second: float | None) -> str:
    return "" if per_second is None else f"{per_second:,.0f}"
