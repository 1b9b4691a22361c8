"""``fluvial init`` creates topics, schemas, tables and permissions; ``fluvial compile`` compiles the services' loops in advance.

Provisioning reports a "finding" for each object: that it was created, altered or verified, or how it differs from its
declaration. "Rights" are the Kafka ACLs and Cassandra grants of a service, and its "role" is the user that gets them.
"""

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.cli.notices import warn_of_created
from fluvial.cli.options import TextOrJsonOption

if TYPE_CHECKING:
    from fluvial.deployment.provision import ProvisioningReport
    from fluvial.deployment.provision.rights import ServiceRights
    from fluvial.settings import Settings


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(init)
    app.command("compile")(compile_code)


def compile_code(
    everything: Annotated[bool, typer.Option("--all", help="Also compile for the other services.")] = False,
) -> None:
    """Compile the worker's code for this machine.

    Run it after an installation or upgrade, as the user of the workers. Otherwise the first worker compiles at its start,
    for up to a minute. The code is stored in the cache directory. No server is contacted.

    Example: fluvial compile
    """
    from fluvial.services.precompile import compile_services
    from fluvial.services.warm_up import compile_all
    from fluvial.settings import merge_settings
    from fluvial.stream_apps.plan.loading import load_undeployed_catalog

    compile_all(load_undeployed_catalog(merge_settings()))
    if everything:
        compile_services()
    typer.echo("The code of all services is compiled." if everything else "The worker's code is compiled.")


def init(
    output: TextOrJsonOption = "text",
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only differences and the summary.")] = False,
    rights: Annotated[
        Literal["show", "create"] | None,
        typer.Option(help="Show only the permissions that each service needs, or also create them."),
    ] = None,
    role: Annotated[
        str, typer.Option(help="Kafka user and Cassandra role of each service.", metavar="NAME")
    ] = "fluvial-{service}",
) -> None:
    """Create and verify topics, schemas and Cassandra tables.

    The first run deploys the declarations; after that, only `fluvial apply` changes them.
    Missing objects are created, so the command can be repeated. Existing ones are only altered where Kafka would delete what
    views need, such as the rows of a changing table, and in the comments that tell readers a view's order. Other differences
    are reported with a fix; the exit code is then 1.

    `--rights show` prints kafka-acls commands and CQL statements, and needs no server.

    Example: fluvial init
    """
    from fluvial.base.cassandra.future_timestamps import require_writable_generation
    from fluvial.base.transport.connection import accepts_connections
    from fluvial.deployment.provision.lease import hold_command_lease
    from fluvial.settings import merge_settings
    from fluvial.stream_apps.plan.loading import load_catalog

    settings = merge_settings()
    needed = _list_rights(settings, role) if rights else []
    if rights == "show":
        _print_rights(settings, needed, output)
        return
    if not accepts_connections(settings.kafka):  # a mistake in the files is then reported first, and at once
        load_catalog(settings)
    require_writable_generation(settings.cassandra, settings.worker.generation, "worker.generation")
    with hold_command_lease(settings, "fluvial init"):
        _provision(settings, needed, output, quiet)


def _list_rights(settings: "Settings", role: str) -> "list[tuple[str, ServiceRights]]":
    """Return the rights of each role. They follow from the files, because services need them before `fluvial apply`."""
    from fluvial.deployment.provision.rights import service_rights
    from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog

    rights = service_rights(settings, load_proposed_catalog(settings))
    return [(role.replace("{service}", one.service), one) for one in rights]


def _provision(settings: "Settings", needed: "list[tuple[str, ServiceRights]]", output: str, quiet: bool) -> None:
    from fluvial.deployment.changes.declarations import choose_matching, load_service_catalog
    from fluvial.operations.apply.initializing import create_missing, store_first_declarations
    from fluvial.stream_apps.plan.applied import read_applied
    from fluvial.stream_apps.plan.loading import load_catalog

    applied = read_applied(settings)
    # Stored declarations without any SQL say nothing about the views, so that also counts as the first run.
    is_first = applied is None or not applied.sql
    catalog = (
        choose_matching(settings, load_catalog(settings)) if applied and is_first else load_service_catalog(settings)
    )
    report = create_missing(settings, catalog)
    created = _create_rights(settings, needed) if needed else ""
    if output == "json":
        typer.echo(json.dumps([asdict(f) for f in report.findings], indent=2))
    else:
        _print_text(report, quiet)
        if created:
            typer.echo(created)
    warn_of_created(catalog, report)
    if catalog.unapplied_notice:
        typer.echo(f"Note: {catalog.unapplied_notice}.", err=True)
    if not report.ok:
        raise typer.Exit(1)
    if is_first:
        store_first_declarations(settings, catalog, applied)


def _print_rights(settings: "Settings", needed: "list[tuple[str, ServiceRights]]", output: str) -> None:
    from fluvial.deployment.provision.rights import commands

    if output == "json":
        typer.echo(json.dumps([{"role": role, **asdict(rights)} for role, rights in needed], indent=2))
        return
    for role, rights in needed:
        typer.echo(f"# {rights.service}")
        for line in commands(rights, role, settings.kafka.brokers, settings.cassandra.keyspace):
            typer.echo(line)
        typer.echo()


def _create_rights(settings: "Settings", needed: "list[tuple[str, ServiceRights]]") -> str:
    from fluvial.base.cassandra import connected
    from fluvial.base.transport.admin import admin_client
    from fluvial.deployment.provision.rights import create_acls, grant_permissions

    acls = create_acls(admin_client(settings.kafka), needed)
    with connected(settings.cassandra, "write") as session:
        grants = grant_permissions(settings, session, needed)
    return f"{acls} Kafka ACLs and {grants} Cassandra permissions are in place."


def _print_text(report: "ProvisioningReport", quiet: bool) -> None:
    for f in report.findings:
        if f.state in ("created", "altered") and not quiet:
            typer.echo(f"{f.state}  {_name_kind(f.kind)} {f.name}")
    if not quiet:
        _print_notes(report)
    for f in report.findings:
        for d in f.differences:
            message = f"{_name_kind(f.kind)} {f.name}: {d.setting} is {d.found}, declared {d.declared}"
            typer.echo(f"differs  {message}; to fix: {d.hint}")
    created, verified, differ = (report.count(state) for state in ("created", "verified", "differs"))
    altered = f"{report.count('altered')} altered, " if report.count("altered") else ""
    typer.echo(f"{created} created, {altered}{verified} verified, {differ} differ from what is declared.")


def _name_kind(kind: str) -> str:
    """Return the kind of a finding in words. To users, a plain table is one of ``CREATE TABLE``."""
    return "Cassandra table" if kind == "table" else kind


def _print_notes(report: "ProvisioningReport") -> None:
    """Print each note once: a managed service causes the same one for every topic."""
    names_by_note: dict[tuple[str, str], list[str]] = {}
    for finding in report.findings:
        for note in finding.notes:
            names_by_note.setdefault((_name_kind(finding.kind), note), []).append(finding.name)
    for (kind, note), (first, *others) in names_by_note.items():
        typer.echo(f"note     {kind} {first}{f' and {len(others)} more' if others else ''}: {note}")
