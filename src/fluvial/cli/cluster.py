"""``fluvial up`` and ``down`` run servers on this machine; ``status`` and ``doctor`` examine any deployment."""

import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.base.diagnostics.counts import count_of
from fluvial.cli.consent import AcceptDataLossOption, Consent
from fluvial.cli.console import progress
from fluvial.cli.options import TextOrJsonOption, YesOption, declarations_file
from fluvial.cli.settings import check_local_cluster, settings_for
from fluvial.errors import ClusterError, SettingsError

if TYPE_CHECKING:
    from fluvial.deployment.monitoring.observations import DeploymentStatus, Problem
    from fluvial.operations.cluster import LocalCluster

COLOURS = {"ok": "green", "note": "blue", "warning": "yellow", "error": "red"}
FINDING_FIELDS = ("level", "area", "what", "why", "do")


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(up)
    app.command()(down)
    app.command()(status)
    app.command()(doctor)


def up(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            parser=declarations_file,
            help="SQL or Python files with the tables and views to create; iot and social are the shipped applications.",
        ),
    ] = None,
    brokers: Annotated[
        int | None, typer.Option(help="Kafka brokers: 1 or 3, 0 for none. [default: 1, or the current number]")
    ] = None,
    nodes: Annotated[
        int | None, typer.Option(help="Cassandra nodes: 1 or 3, 0 for none. [default: 1, or the current number]")
    ] = None,
    registry: Annotated[
        bool | None, typer.Option("--registry/--no-registry", help="Also run a schema registry. [default: yes]")
    ] = None,
    secure: Annotated[
        bool | None, typer.Option("--secure", help="Require TLS, logins and permissions.", show_default=False)
    ] = None,
    cassandra: Annotated[
        Literal["4.1", "5.0"] | None, typer.Option(help="Version of Cassandra. [default: 5.0, or the current one]")
    ] = None,
    fresh: Annotated[bool, typer.Option("--fresh", help="Delete existing data first.")] = False,
    foreground: Annotated[
        bool, typer.Option("--foreground", "-f", help="Keep running, and stop the servers on Ctrl-C.")
    ] = False,
    yes: YesOption = False,
    accept_data_loss: AcceptDataLossOption = False,
) -> None:
    """Start local servers, with the views of a SQL file.

    Starts Kafka, a schema registry and Cassandra. With files, it then does what `fluvial apply` does, and later commands
    use these files without any setting. Repeat the command after editing them. It asks before anything is lost, and on a
    terminal also before it removes views.

    All data are stored in `.fluvial/` in the current directory, or in FLUVIAL_CLUSTER_DIR; other commands find the
    servers automatically. The first run downloads Java and the servers, and caches them.

    Example: fluvial up views.sql

    Example: fluvial up iot social

    Example: fluvial up --brokers 3 --nodes 3
    """

    from fluvial.operations.cluster import ClusterSpec, LocalCluster
    from fluvial.settings import cluster_dir

    declarations = _check_declarations(files) if files else ""
    current = ClusterSpec() if fresh else LocalCluster(cluster_dir()).spec
    spec = replace(
        current,
        brokers=current.brokers if brokers is None else brokers,
        nodes=current.nodes if nodes is None else nodes,
        registry=current.registry if registry is None else registry,
        secure=current.secure if secure is None else secure,
        cassandra=cassandra or current.cassandra,
    )
    cluster = LocalCluster(cluster_dir(), spec)
    with progress() as report:
        if fresh:
            cluster.wipe()
        cluster.start(report)
    _print_addresses(cluster)
    next_command = "fluvial init"
    if declarations:
        next_command = _deploy(cluster, declarations, Consent(yes, accept_data_loss))
    typer.echo(f"Data and logs are in {cluster.directory}. Next: {next_command}. Stop with: fluvial down")
    if foreground:
        _stay(cluster)


def _check_declarations(files: list[Path]) -> str:
    from fluvial.cli.local_declarations import check_files

    return check_files(files)


def _deploy(cluster: "LocalCluster", declarations: str, consent: Consent) -> str:
    from fluvial.cli.local_declarations import deploy

    return deploy(cluster, declarations, consent)


def down(
    delete: Annotated[bool, typer.Option("--delete", help="Also delete all data.")] = False,
) -> None:
    """Stop the local cluster and keep its data.

    Example: fluvial down
    """
    from fluvial.operations.cluster import LocalCluster
    from fluvial.settings import cluster_dir

    cluster = LocalCluster(cluster_dir())
    with progress() as report:
        stopped = cluster.wipe(report) if delete else cluster.stop(report)
    typer.echo(f"Stopped {', '.join(stopped)}." if stopped else f"Nothing runs in {cluster.directory}.")


def status(
    output: TextOrJsonOption = "text",
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Keep updating, and show rates.")] = False,
    interval: Annotated[float, typer.Option(min=0.2, help="Seconds between updates, with --watch.")] = 2.0,
    everything: Annotated[
        bool, typer.Option("--all", help="Show all views, and servers, topics and consumer groups.")
    ] = False,
) -> None:
    """Show whether all is well, and what needs attention.

    Views with a problem come first, and then the most expensive ones. JSON always has all views and topics.

    The exit code is 1 if a server is stopped or does not answer. With --watch, q or Ctrl-C ends the display; without a
    terminal, snapshots are appended.

    Example: fluvial status
    """
    from fluvial.cli.status_summary import UNLIMITED, format_summary
    from fluvial.cli.status_view import format_details, status_as_json, status_as_text
    from fluvial.deployment.monitoring.server_status import read_status
    from fluvial.operations.cluster import LocalCluster
    from fluvial.operations.overview import read_overview, read_running_command
    from fluvial.settings import cluster_dir

    if watch:
        _watch(interval, output, format_details if everything else format_summary)
        return
    servers = LocalCluster(cluster_dir()).status()
    settings = settings_for({})
    check_local_cluster(settings)
    report = read_status(settings)
    overview = read_overview(settings, report, [server.name for server in servers if not server.running])
    running_command = read_running_command(settings, report)
    if output == "text":
        summary = format_summary(overview, UNLIMITED if everything else None, str(running_command or ""))
        verdict, _, rest = summary.partition("\n")
        typer.secho(verdict, fg="red" if overview.problems else "green", bold=True)
        typer.echo(rest)
        if everything:
            typer.echo(f"\n{status_as_text(servers, report, overview)}")
    else:
        typer.echo(status_as_json(servers, report, overview, running_command))
    if not report.ok or not all(s.running for s in servers):
        hint = "`fluvial up` starts servers on this machine; `fluvial config` shows the configured addresses."
        typer.echo(f"\n{hint}", err=True)
        raise typer.Exit(1)


def _watch(interval: float, output: str, as_text: "Callable[[DeploymentStatus], str]") -> None:
    from fluvial.cli.status_view import watch
    from fluvial.deployment.monitoring.observer import DeploymentObserver
    from fluvial.settings import load_settings
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    settings = load_settings()
    with closing(DeploymentObserver(settings, load_applied_catalog(settings))) as observer:
        watch(observer, interval, output, as_text)


def _print_addresses(cluster: "LocalCluster") -> None:
    settings = cluster.settings
    spec = cluster.spec
    if spec.brokers:
        typer.echo(f"Kafka      {settings.kafka.brokers}")
    if spec.registry:
        typer.echo(f"Registry   {settings.registry.url}")
    if spec.nodes:
        typer.echo(f"Cassandra  {settings.cassandra.contact_points} port {settings.cassandra.port}")
    if spec.secure:
        typer.echo("Users      `fluvial config` shows their settings, `fluvial init --rights create` their permissions")


def _stay(cluster: "LocalCluster") -> None:
    """Wait for Ctrl-C or SIGTERM, then stop the servers. If a server exits by itself, stop the others and raise."""
    import signal
    import threading

    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    typer.echo("Ctrl-C stops everything.")
    died: list[str] = []
    while not died and not stop.wait(1):
        died = [s.name for s in cluster.status() if not s.running]
    with progress() as report:
        cluster.stop(report)
    if died:
        raise ClusterError(
            f"{', '.join(died)} exited unexpectedly; the other servers were stopped", hint=f"see {cluster.log(died[0])}"
        )


def doctor(
    output: TextOrJsonOption = "text",
) -> None:
    """Check settings, servers, topics, storage and disk space.

    Each finding suggests a fix. Nothing is changed. The exit code is 1 if there are errors; notes and warnings may be
    acceptable.

    Example: fluvial doctor
    """
    from fluvial.deployment.monitoring.observations import Problem
    from fluvial.operations.doctor import examine
    from fluvial.settings import cluster_dir
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    try:
        settings = settings_for({})
        check_local_cluster(settings)
    except ClusterError as e:
        findings = [Problem(e.message, e.hint, "commands would read and write another cluster", "servers", "error")]
    except SettingsError as e:
        findings = [Problem(e.message, e.hint, "no command works with invalid settings", "settings", "error")]
    else:
        findings = examine(settings, load_applied_catalog(settings), cluster_dir())
    _print(findings, output)
    if any(a.level == "error" for a in findings):
        raise typer.Exit(1)


def _print(findings: "list[Problem]", output: str) -> None:
    if output == "json":
        typer.echo(json.dumps([{name: getattr(a, name) for name in FINDING_FIELDS} for a in findings], indent=2))
        return
    for a in findings:
        typer.secho(f"{a.level:<8}", fg=COLOURS[a.level], nl=False)
        typer.echo(f" {a.area:<10} {a.what}")
        if a.why:
            typer.echo(f"{'':20}why: {a.why}")
        if a.do:
            typer.echo(f"{'':20}do:  {a.do}")
    counted = {level: sum(a.level == level for a in findings) for level in ("error", "warning", "note")}
    typer.echo(", ".join(count_of(n, level) for level, n in counted.items()))
