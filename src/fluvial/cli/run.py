"""The commands that run services: ``worker``, ``sink``, ``run``, ``copier``, ``gateway`` and ``api``.

Each loads the settings and the applied declarations, and calls `fluvial.services`. With ``--processes`` or ``--serve``, the
command becomes a "supervisor", which starts further fluvial commands as child processes. A bounded run stops at the present end
of the log, and ``--from-available`` accepts gaps.
"""

import logging
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from fluvial.base.process_share import is_supervised, read_process_share, stop_with_supervisor
from fluvial.cli.console import progress
from fluvial.cli.options import HttpPortOption
from fluvial.cli.settings import settings_and_catalog, settings_for

if TYPE_CHECKING:
    from fluvial.base.transport.gaps import AcceptedGaps
    from fluvial.settings import Settings
    from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

EXIT_INTERRUPTED = 130

OnlyOption = Annotated[
    str | None,
    typer.Option("--only", help="Run only these views, and the tables that they read, comma separated."),
]
FromAvailableOption = Annotated[
    list[str] | None,
    typer.Option(help="Skip records deleted before processing, once: TOPIC:PARTITION, TOPIC:PARTITION@OFFSET or all."),
]
ProcessesOption = Annotated[
    int,
    typer.Option(
        min=1, max=256, help="Use so many processes, which share worker.view_memory_mb and worker.view_disk_mb."
    ),
]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(run)
    app.command()(worker)
    app.command()(sink)
    app.command()(copier)
    app.command()(gateway)
    app.command()(api)


def run(
    until_caught_up: Annotated[
        bool,
        typer.Option("--until-caught-up", help="Exit when all current records are processed and written to Cassandra."),
    ] = False,
    serve: Annotated[
        bool, typer.Option("--serve", help="Also run the gateway and the API with its web page, for this machine only.")
    ] = False,
    only: OnlyOption = None,
    from_available: FromAvailableOption = None,
    http_port: HttpPortOption = None,
    processes: ProcessesOption = 1,
) -> None:
    """Keep all results up to date, with one command.

    It combines worker and sink. If topics of other systems are declared, a copier reads them. Runs until Ctrl-C or SIGTERM.
    If a run with --until-caught-up is interrupted, the exit code is 130.

    With --serve, it prints the address of the page, and a curl command that sends an event. The key in that command is
    stored nowhere, and is valid until the run ends.

    Example: fluvial run --serve

    Example: fluvial run --until-caught-up
    """
    from fluvial.base.transport.gaps import AcceptedGaps

    if serve and until_caught_up:
        raise typer.BadParameter("it runs until Ctrl-C, so remove --until-caught-up", param_hint="--serve")
    stop_with_supervisor()
    settings, catalog = _prepare_service({"worker.pipelines": only, "watch.port": http_port})
    accepted = AcceptedGaps(from_available or ())
    if serve:
        _serve(settings, catalog, ["run", *_format_options(only, from_available), f"--processes={processes}"])
        return
    if processes > 1:
        arguments = ["run", *_format_options(only, from_available)]
        if not until_caught_up:
            _supervise(settings, catalog, arguments, processes)
            return
        _supervise_bounded(settings, catalog, arguments, processes)
    if until_caught_up:
        _run_bounded(settings, catalog, accepted)
        return
    _run_live(settings, catalog, accepted)


def _prepare_service(flags: Mapping[str, Any]) -> "tuple[Settings, Catalog]":
    """Return the settings, and the declarations that a service runs."""
    from fluvial.deployment.changes.declarations import load_service_catalog

    settings = settings_for(flags)
    catalog = load_service_catalog(settings)
    _warn_of_unapplied_files(catalog)
    return settings, catalog


def _warn_of_unapplied_files(catalog: "Catalog") -> None:
    if catalog.unapplied_notice and not is_supervised():  # the supervisor has said it
        log.warning("%s", catalog.unapplied_notice)


def _serve(settings: "Settings", catalog: "Catalog", run_arguments: list[str]) -> None:
    from fluvial.base.diagnostics.logs import set_up_logging
    from fluvial.cli.first_event import describe_access
    from fluvial.services.local_serving import choose_access, serve_locally
    from fluvial.settings import secrets_of

    if "log_level" not in settings.model_fields_set:
        # Routine messages would bury the addresses.
        settings = settings.model_copy(update={"log_level": "warning"})
        set_up_logging(settings.log_level, settings.log_format, secrets_of(settings))
    access = choose_access(settings)
    description = describe_access(settings, catalog, access)
    typer.echo("Starting. Without `fluvial compile`, the first start takes up to a minute.", err=True)
    serve_locally(settings, run_arguments, access, lambda: typer.echo(f"\n{description}"))


def _run_live(settings: "Settings", catalog: "Catalog", accepted: "AcceptedGaps") -> None:
    from fluvial.services.deployed import run_deployed
    from fluvial.services.together import run_together

    run_deployed(
        settings,
        catalog,
        "run",
        lambda revision, follow: run_together(revision.settings, revision.catalog, accepted, follow=follow),
    )


def _supervise(settings: "Settings", catalog: "Catalog", arguments: list[str], processes: int) -> None:
    from fluvial.services.processes import run_processes

    run_processes(settings, catalog, arguments, processes)


def _supervise_bounded(settings: "Settings", catalog: "Catalog", arguments: list[str], processes: int) -> None:
    from fluvial.services.processes import BOUNDED_OPTION, run_processes

    if not run_processes(settings, catalog, [*arguments, BOUNDED_OPTION], processes):
        _exit_interrupted()


def _run_bounded(settings: "Settings", catalog: "Catalog", accepted: "AcceptedGaps") -> None:
    import asyncio

    from fluvial.base.diagnostics.progress import no_report
    from fluvial.services.snapshot_tasks import remove_expired_snapshots
    from fluvial.services.together import run_until_caught_up

    share = read_process_share()
    with progress() if share.number == 0 else nullcontext(no_report) as report:
        caught_up = asyncio.run(run_until_caught_up(settings, catalog, report, accepted))
    if is_supervised():  # the supervisor finishes the run
        return
    if not caught_up:
        _exit_interrupted()
    remove_expired_snapshots(settings)


def _exit_interrupted() -> NoReturn:
    typer.echo("Interrupted before all records were processed. Run the command again to continue.", err=True)
    raise typer.Exit(EXIT_INTERRUPTED)


def _format_options(only: str | None, from_available: list[str] | None, generation: int | None = None) -> list[str]:
    """Return the options that all processes of ``--processes`` get."""
    options = [("only", only), ("generation", generation)]
    options += [("from-available", choice) for choice in from_available or ()]
    return [f"--{name}={value}" for name, value in options if value is not None]


def worker(
    only: OnlyOption = None,
    generation: Annotated[
        int | None, typer.Option(help="Generation of the results; rows replace those of lower generations.")
    ] = None,
    instance_id: Annotated[
        str | None, typer.Option(help="Static member id of this worker in its consumer group.")
    ] = None,
    from_available: FromAvailableOption = None,
    http_port: HttpPortOption = None,
    processes: ProcessesOption = 1,
) -> None:
    """Store tables, and compute views.

    Results are exact across restarts. Ctrl-C or SIGTERM completes current batches, writes a checkpoint and stops the
    worker. Start several workers, or one with --processes, to distribute the work.

    Example: fluvial worker --only meter_hour,building_day
    """
    from fluvial.base.transport.gaps import AcceptedGaps

    stop_with_supervisor()
    settings, catalog = _prepare_service(
        {
            "worker.pipelines": only,
            "worker.generation": generation,
            "worker.instance_id": instance_id,
            "watch.port": http_port,
        }
    )
    accepted = AcceptedGaps(from_available or ())
    if processes > 1:
        _supervise(settings, catalog, ["worker", *_format_options(only, from_available, generation)], processes)
        return
    _run_worker(settings, catalog, accepted)


def _run_worker(settings: "Settings", catalog: "Catalog", accepted: "AcceptedGaps") -> None:
    from fluvial.services.deployed import run_deployed
    from fluvial.services.worker import run_worker

    run_deployed(
        settings,
        catalog,
        "worker",
        lambda revision, follow: run_worker(revision.settings, revision.catalog, accepted, follow),
    )


def sink(
    only: Annotated[
        str | None,
        typer.Option("--only", help="Write only the rows of these views, comma separated."),
    ] = None,
    instance_id: Annotated[
        str | None, typer.Option(help="Static member id of this sink in its consumer group.")
    ] = None,
    from_available: FromAvailableOption = None,
    http_port: HttpPortOption = None,
) -> None:
    """Write results from Kafka to Cassandra.

    Offsets are committed after Cassandra has acknowledged the rows. Writes are idempotent.

    While Cassandra does not answer, the sink pauses and resumes automatically. Ctrl-C or SIGTERM completes current
    writes and stops it. Start several sinks to distribute the partitions.

    Example: fluvial sink --only meter_hour,building_day
    """
    from fluvial.base.transport.gaps import AcceptedGaps
    from fluvial.services.deployed import run_deployed
    from fluvial.services.sink import run_sink

    settings, catalog = _prepare_service(
        {
            "worker.pipelines": only,
            "sink.instance_id": instance_id,
            "watch.port": http_port,
        }
    )
    accepted = AcceptedGaps(from_available or ())
    run_deployed(
        settings,
        catalog,
        "sink",
        lambda revision, follow: run_sink(revision.settings, revision.catalog, accepted, follow),
    )


def copier(
    only: Annotated[
        str | None,
        typer.Option("--only", help="Copy only the topics that these views read, comma separated."),
    ] = None,
    from_available: FromAvailableOption = None,
    http_port: HttpPortOption = None,
) -> None:
    """Copy topics of other systems into tables.

    Each record of an external topic is copied exactly once, also across restarts. Nothing is
    written to that topic. Of several copiers, one is active for each topic and the others stand by; `fluvial run`
    includes one.

    Example: fluvial copier
    """
    from fluvial.base.transport.gaps import AcceptedGaps
    from fluvial.services.external import run_copier, wait_for_changed_copy
    from fluvial.services.lifecycle import run_service

    settings, catalog = _prepare_service({"worker.pipelines": only, "watch.port": http_port})
    copying = run_copier(settings, catalog, AcceptedGaps(from_available or ()))
    run_service(settings, copying, lambda: wait_for_changed_copy(settings, catalog))


def gateway(
    http: Annotated[str | None, typer.Option(help="The HTTP URL to serve, e.g. http://127.0.0.1:8070.")] = None,
    grpc: Annotated[str | None, typer.Option(help="The gRPC address to serve, e.g. 127.0.0.1:8071.")] = None,
    auth: Annotated[str | None, typer.Option(help="keys, or none (only on a loopback address).")] = None,
    mqtt_routes: Annotated[
        str | None,
        typer.Option(help="MQTT topics and where they go, e.g. zigbee2mqtt or farm/{sensor_id}=iot.readings."),
    ] = None,
    test_message: Annotated[
        str | None,
        typer.Option(
            metavar="TOPIC", help="Print the events of the MQTT message on standard input, for this topic, and exit."
        ),
    ] = None,
    key_digest: Annotated[str | None, typer.Option(hidden=True)] = None,  # from `fluvial run --serve`
) -> None:
    """Accept events over HTTP, gRPC and MQTT, for Kafka.

    Events are acknowledged once Kafka has them on all in-sync replicas.

    First create a key with `fluvial keys add`. Ctrl-C or SIGTERM completes current requests and stops the gateway.

    Example: fluvial gateway --auth none

    Example: fluvial gateway --mqtt-routes zigbee2mqtt --test-message zigbee2mqtt/kitchen < message.json
    """
    from fluvial.services.gateway import run_gateway
    from fluvial.services.lifecycle import run_service

    stop_with_supervisor()
    flags = {
        "gateway.http_url": http,
        "gateway.grpc_target": grpc,
        "gateway.auth": auth,
        "gateway.mqtt_routes": mqtt_routes,
    }
    if test_message is not None:
        _test_message(*settings_and_catalog(flags), test_message)
        return
    settings, catalog = _prepare_service(flags)
    run_service(settings, run_gateway(settings, catalog, key_digest))


def _test_message(settings: "Settings", catalog: "Catalog", mqtt_topic: str) -> None:
    from fluvial.producers.event_topics import event_topic
    from fluvial.producers.gateway.mqtt_routes import events_of_message, format_event
    from fluvial.services.gateway import gateway_routes

    prefix = settings.kafka.topic_prefix
    declared = [event_topic(catalog, t.name) for t in catalog.topics if t.role == "events"]
    topics = [replace(t, topic=t.topic.removeprefix(prefix)) for t in declared]
    routes = gateway_routes(settings.gateway, {t.topic: [f["name"] for f in t.schema["fields"]] for t in topics})
    ahead_ms = int(settings.worker.max_ahead_seconds * 1000)
    events, rejected = events_of_message(mqtt_topic, sys.stdin.buffer.read(), routes, topics, ahead_ms)
    for event in events:
        typer.echo(format_event(event))
    for bad in rejected:
        typer.echo(f"rejected: {bad.reason}", err=True)
    if not events and not rejected:
        typer.echo("This message has no measures; the gateway ignores it.", err=True)
    if rejected:
        raise typer.Exit(1)


def api(
    url: Annotated[str | None, typer.Option(help="The URL to serve, e.g. http://127.0.0.1:8080.")] = None,
    auth: Annotated[str | None, typer.Option(help="keys, or none (only on a loopback address).")] = None,
    mysql_url: Annotated[
        str | None, typer.Option(help="Also serve SQL over the MySQL protocol, e.g. at mysql://127.0.0.1:3306.")
    ] = None,
) -> None:
    """Serve results over HTTP, with a web page.

    First create a key with `fluvial keys add NAME --read all-views`. Ctrl-C or SIGTERM ends live streams, completes
    current requests, and stops the API.

    Example: fluvial api

    Example: fluvial api --auth none
    """
    from fluvial.services.api import run_api
    from fluvial.services.lifecycle import run_service

    stop_with_supervisor()
    # Unlike the other services, it starts without Kafka.
    settings, catalog = settings_and_catalog({"api.url": url, "api.auth": auth, "api.mysql_url": mysql_url})
    _warn_of_unapplied_files(catalog)
    urls = " and ".join(filter(None, [settings.api.url, settings.api.mysql_url]))

    def announce() -> None:
        if not is_supervised():  # `fluvial run --serve` prints all addresses together
            typer.echo(f"Serving {urls}")

    run_service(settings, run_api(settings, catalog, ready=announce))
