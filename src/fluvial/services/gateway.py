"""The process ``fluvial gateway``, which receives events from devices and publishes them to Kafka.

An HTTP server, a gRPC server and an optional MQTT bridge (a client that subscribes to a broker) share one `IngestService`. That
service has a validator for each table's topic, which checks, pseudonymizes and encodes events. This module checks the settings,
connects these parts, replaces validators when `fluvial apply` changes tables, and shuts everything down in order.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from inspect import isasyncgenfunction
from typing import Any
from urllib.parse import urlsplit

import grpc

from fluvial.base.diagnostics.traces import traced
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.bulk import BulkPublisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.base.web.access_log import access_log, begin_request, observed_logins
from fluvial.base.web.http_server import HttpServer
from fluvial.base.web.loopback import is_loopback, loopback_only
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.errors import FluvialError, ProvisioningError, SettingsError
from fluvial.producers.convert.mapping import load_mappings
from fluvial.producers.convert.privacy import PseudonymKeyError
from fluvial.producers.gateway.auth import authenticator
from fluvial.producers.gateway.grpc_service import LoopbackInterceptor, grpc_server, set_serving
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.idempotency import ResponseStore
from fluvial.producers.gateway.ingest import IngestService
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttBridge, SubscriptionFile
from fluvial.producers.gateway.mqtt_dead_letters import KeepRejected, MqttDeadLetters
from fluvial.producers.gateway.mqtt_routes import MqttRoute, parse_routes
from fluvial.producers.gateway.sparkplug import BirthFile
from fluvial.producers.gateway.validation import EventValidator, event_validators
from fluvial.producers.kafka_clock import event_clock
from fluvial.services.following import following_declarations
from fluvial.services.lifecycle import SPARE_FILES, cached, raise_open_file_limit, stop_on_signal
from fluvial.services.table_watch import TableWatch, list_removed_topics
from fluvial.services.timed_garbage import collect_garbage_by_time
from fluvial.settings import GatewaySettings, Settings
from fluvial.stream_apps.plan.applied import read_revision
from fluvial.stream_apps.plan.applied_loading import adopt_applied
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TableStep

log = logging.getLogger(__name__)

READY_TIMEOUT_SECONDS = 5.0
# Readiness requests need no key, so they share one request to Kafka within this time.
READY_SECONDS = 1.0
# The producer lingers only briefly, because small requests are already combined before they are validated.
LINGER_MS = 5
# At a shutdown: how long to wait for Kafka's last acknowledgements, and for the MQTT bridge.
ABANDON_SECONDS = 2.0
BRIDGE_SECONDS = 5.0


class GatewayError(FluvialError):
    """A gateway cannot start, or has failed."""


async def run_gateway(settings: Settings, catalog: Catalog, key_digest: str | None = None) -> None:
    """Serve until SIGINT or SIGTERM. Then reject new requests, complete current ones, and return.

    ``key_digest`` is the digest of a further API key, which is in no file and may publish to all topics.

    Raises:
        GatewayError, SettingsError: an address is in use or not safe without keys, or the producer has failed
            permanently.
        FluvialError: Kafka's topics or the registry's schemas are missing.
    """
    gateway = settings.gateway
    _check(gateway)
    raise_open_file_limit(2 * gateway.max_connections + SPARE_FILES)
    authenticate = authenticator(gateway, key_digest)
    mappings = load_mappings(gateway.mqtt_mappings, gateway.mqtt_time_zone)
    deployment, applied = await asyncio.to_thread(read_revision, settings)
    catalog = await asyncio.to_thread(adopt_applied, settings, catalog, applied and applied.followed)
    with open_registry(settings.registry) as registry:
        topics = await asyncio.to_thread(_build_validators, settings, catalog, registry)
        # An unfinished `fluvial apply` may have deleted the topics of the tables that it removes.
        full_names = {validator.topic for validator in topics.values()} - list_removed_topics(catalog, deployment)
        counted = await asyncio.to_thread(partition_counts, settings.kafka, full_names)
        clock_ms = await asyncio.to_thread(event_clock, settings.kafka, counted)
        async with (
            traced(settings.traces, "gateway") as tracing,
            BulkPublisher(settings.kafka, linger_ms=LINGER_MS) as publisher,
        ):
            ingest = IngestService(
                publisher,
                topics,
                max_in_flight=gateway.max_in_flight,
                max_in_flight_bytes=gateway.max_in_flight_bytes,
                ack_timeout_seconds=gateway.ack_timeout_seconds,
                events_per_second=gateway.events_per_second,
                clock_ms=clock_ms,
                traces=tracing,
                responses=ResponseStore(gateway.idempotency_bytes),
            )

            table_watch = await asyncio.to_thread(TableWatch, settings, catalog, ingest)

            async def kafka() -> str | None:
                try:
                    async with asyncio.timeout(READY_TIMEOUT_SECONDS):
                        await asyncio.to_thread(partition_counts, settings.kafka, set(full_names))
                except (FluvialError, TimeoutError) as e:
                    return f"Kafka does not answer: {e or 'timeout'}"
                return None

            def login_failed() -> None:
                ingest.failed_logins += 1

            login = observed_logins(authenticate, login_failed)
            kafka_ready = cached(kafka, READY_SECONDS)
            counts, stop_bridge = BridgeCounts(), asyncio.Event()
            bridged_topics = {name: validator.topic for name, validator in topics.items() if gateway.mqtt_url}
            letters = await asyncio.to_thread(MqttDeadLetters, publisher, settings.kafka, registry, bridged_topics)

            async def ready() -> str | None:
                return await kafka_ready() or counts.problem

            app = http_app(
                ingest, login, ready, max_body_bytes=gateway.max_body_bytes, bridge=counts, mappings=mappings
            )
            guarded_app = loopback_only(app) if gateway.auth == "none" else app
            guarded_app = access_log(guarded_app) if gateway.access_log else guarded_app
            http = HttpServer(guarded_app, gateway.http_url, gateway)
            rpc, health = grpc_server(
                ingest, login, window_bytes=gateway.window_bytes, max_message_bytes=gateway.max_body_bytes,
                max_connections=gateway.max_connections,
                interceptors=(
                    *((AccessLogInterceptor(),) if gateway.access_log else ()),
                    *((LoopbackInterceptor(),) if gateway.auth == "none" else ()),
                ),
            )  # fmt: skip
            _bind(rpc, gateway)
            await rpc.start()
            await set_serving(health, True)
            log.info(
                "gateway: HTTP at %s, gRPC at %s, topics %s", gateway.http_url, gateway.grpc_target, ", ".join(topics)
            )

            async def close() -> None:
                if bridging:  # it needs the ingest service for the messages that it has received
                    stop_bridge.set()
                    await asyncio.wait({bridging}, timeout=BRIDGE_SECONDS)
                ingest.close()
                http.should_exit = True
                await set_serving(health, False)
                await rpc.stop(gateway.drain_seconds)

            async def switch(current: Catalog, edited: Catalog) -> None:
                changed = await asyncio.to_thread(_build_changed_validators, settings, registry, current, edited)
                # Removed tables stay: MQTT routes and requests in progress may refer to them.
                validators = {**ingest.topics, **changed}
                if gateway.mqtt_url is not None:
                    gateway_routes(gateway, _list_fields(validators))  # raises if a route needs a removed column
                ingest.topics = validators
                table_watch.add_tables(edited)
                # `fluvial apply` may delete the topics of removed tables, which must not make the gateway unready.
                full_names.intersection_update(edited.event_topics)

            async with (
                table_watch.running(),
                following_declarations(settings, catalog, lambda _, applied: applied.followed, switch),
                _run_bridge(ingest, topics, counts, gateway, letters.publish, stop_bridge) as bridging,
                collect_garbage_by_time(),
            ):
                broken = asyncio.create_task(publisher.broken.wait())
                await _serve(http, gateway, {broken, *([bridging] if bridging else [])}, close)
                broken.cancel()
            # Clients whose events are still unacknowledged have received "outcome unknown". The wait is short, because Kafka may
            # be unreachable for longer than a shutdown may take.
            await publisher.flush_or_abandon(ABANDON_SECONDS)
            if publisher.fatal is not None:
                raise GatewayError(f"the producer has failed for good: {publisher.fatal}", hint="restart the gateway")
            log.info("gateway: all accepted events are in Kafka")


def _build_validators(settings: Settings, catalog: Catalog, registry: Registry) -> dict[str, EventValidator]:
    """Return the validators of all event topics. Blocking.

    If the gateway lacks the deployment's pseudonym keys, only the topics that need these keys refuse events.
    """
    try:
        claim_pseudonym_keys(settings, catalog.event_topics)
    except (PseudonymKeyError, ProvisioningError) as error:
        log.error("gateway: events with pseudonyms are refused until a restart: %s", error)
        return event_validators(settings, catalog, registry, "this gateway cannot apply pseudonyms; its log says why")
    return event_validators(settings, catalog, registry)


def _build_changed_validators(
    settings: Settings, registry: Registry, current: Catalog, edited: Catalog
) -> dict[str, EventValidator]:
    """Return the validators of new and changed tables. Blocking."""
    changed_topics = {topic for topic, _ in _describe_tables(edited).items() - _describe_tables(current).items()}
    if not changed_topics:
        return {}
    partition_counts(settings.kafka, changed_topics)  # the gateway may lack the permission for a new one
    validators = _build_validators(settings, edited, registry)
    return {name: validator for name, validator in validators.items() if validator.topic in changed_topics}


def _describe_tables(catalog: Catalog) -> dict[str, tuple[str, str]]:
    """Return what the validator of each table depends on, by topic."""
    tables = (table for table in catalog.tables.values() if not table.source)
    return {one.topic: (TableStep(one).declaration_digest, repr(catalog.schema_of(one.topic))) for one in tables}


def _list_fields(validators: Mapping[str, EventValidator]) -> dict[str, Sequence[str]]:
    return {topic: [field.name for field in validator.fields] for topic, validator in validators.items()}


class AccessLogInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Logs every gRPC call when it has ended, like `access_log` for HTTP."""

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        """Return the handler of the call, with logging."""
        write = begin_request()
        handler = await continuation(details)
        if handler is None:
            return None
        kind = next(k for k in ("unary_unary", "unary_stream", "stream_unary", "stream_stream") if getattr(handler, k))
        handle = getattr(handler, kind)

        def end(context: Any, otherwise: grpc.StatusCode) -> None:
            status = (context.code() or otherwise).name
            write(client=context.peer(), method="gRPC", path=details.method, status=status)

        async def answer(request: Any, context: Any) -> Any:
            outcome = grpc.StatusCode.CANCELLED
            try:
                response = await handle(request, context)
                outcome = grpc.StatusCode.OK
                return response
            finally:
                end(context, outcome)

        async def answers(request: Any, context: Any) -> AsyncIterator[Any]:
            outcome = grpc.StatusCode.CANCELLED
            try:
                async for each in handle(request, context):
                    yield each
                outcome = grpc.StatusCode.OK
            finally:
                end(context, outcome)

        return handler._replace(**{kind: answers if isasyncgenfunction(handle) else answer})


@contextlib.asynccontextmanager
async def _run_bridge(
    ingest: IngestService,
    topics: dict[str, EventValidator],
    counts: BridgeCounts,
    gateway: GatewaySettings,
    reject: KeepRejected,
    stop: asyncio.Event,
) -> AsyncIterator["asyncio.Task[None] | None"]:
    """Run the MQTT bridge if a broker is configured, at most until ``stop`` is set; yield its task."""
    if gateway.mqtt_url is None:
        yield None
        return
    if urlsplit(gateway.mqtt_url).scheme not in ("mqtt", "mqtts") or not urlsplit(gateway.mqtt_url).hostname:
        raise SettingsError(f"gateway.mqtt_url {gateway.mqtt_url} is not mqtt://host:port", hint="correct it")
    if (gateway.mqtt_cert is None) != (gateway.mqtt_key is None) or (
        gateway.mqtt_cert and urlsplit(gateway.mqtt_url).scheme != "mqtts"
    ):
        raise SettingsError(
            "gateway.mqtt_cert and gateway.mqtt_key belong together, and need TLS",
            hint="set both, and use mqtts:// in gateway.mqtt_url",
        )
    routes = gateway_routes(gateway, _list_fields(topics))
    if gateway.mqtt_sparkplug_host and not any(r.is_sparkplug for r in routes):
        raise SettingsError(
            "gateway.mqtt_sparkplug_host is set, but no route reads Sparkplug data",
            hint="add spBv1.0/#=iot.readings to gateway.mqtt_routes",
        )
    bridge = MqttBridge(
        ingest,
        routes,
        reject,
        counts,
        url=gateway.mqtt_url,
        client_id=gateway.mqtt_client_id,
        group=gateway.mqtt_group,
        username=gateway.mqtt_username,
        ca=gateway.mqtt_ca,
        certificate=(gateway.mqtt_cert, gateway.mqtt_key) if gateway.mqtt_cert and gateway.mqtt_key else None,
        version=gateway.mqtt_version,
        password=lambda: gateway.secret("mqtt_password"),
        births=BirthFile(gateway.mqtt_births) if any(r.is_sparkplug for r in routes) else None,
        subscriptions=SubscriptionFile(gateway.mqtt_subscriptions),
        sparkplug_host=gateway.mqtt_sparkplug_host,
    )
    running = asyncio.create_task(bridge.run(stop))
    try:
        yield running
    finally:
        stop.set()
        _, late = await asyncio.wait({running}, timeout=BRIDGE_SECONDS)
        if late:
            log.warning("mqtt: Kafka does not acknowledge events; the MQTT broker keeps the messages")
            running.cancel()
            await asyncio.wait({running})
        else:
            running.result()


def gateway_routes(gateway: GatewaySettings, topics: dict[str, Sequence[str]]) -> tuple[MqttRoute, ...]:
    """Return the configured MQTT routes; ``topics`` has the fields of each event topic.

    Raises:
        SettingsError: a route or a payload mapping is invalid.
    """
    return parse_routes(gateway.mqtt_routes, topics, load_mappings(gateway.mqtt_mappings, gateway.mqtt_time_zone))


async def _serve(
    http: HttpServer,
    gateway: GatewaySettings,
    vital: "set[asyncio.Task[Any]]",
    close: Callable[[], Awaitable[None]],
) -> None:
    """Serve until a signal arrives or one of the ``vital`` tasks ends. Then complete current requests, and call ``close``."""

    async def end(stop: asyncio.Event) -> None:
        waiting = asyncio.create_task(stop.wait())
        await asyncio.wait({waiting, *vital}, return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        http.should_exit = True

    with stop_on_signal() as stop:
        ending = asyncio.create_task(end(stop))
        closing = asyncio.create_task(_close_after(ending, close))
        try:
            await http.serve()
        except SystemExit:  # raised by uvicorn if it cannot start
            raise GatewayError(
                f"cannot serve HTTP at {gateway.http_url}",
                hint="the address may be in use: choose another gateway.http_url",
            ) from None
        finally:
            ending.cancel()
            await asyncio.gather(closing, return_exceptions=True)


async def _close_after(ending: "asyncio.Task[None]", close: Callable[[], Awaitable[None]]) -> None:
    await asyncio.wait({ending})
    await close()


def _bind(rpc: Any, gateway: GatewaySettings) -> int:
    """Bind the gRPC server to its address, and return the port."""
    try:
        if gateway.tls_cert and gateway.tls_key:
            ca = gateway.tls_client_ca.read_bytes() if gateway.tls_client_ca else None
            pair = (gateway.tls_key.read_bytes(), gateway.tls_cert.read_bytes())
            credentials = grpc.ssl_server_credentials([pair], ca, require_client_auth=ca is not None)
            return int(rpc.add_secure_port(gateway.grpc_target, credentials))
        return int(rpc.add_insecure_port(gateway.grpc_target))
    except (RuntimeError, OSError) as e:
        raise GatewayError(
            f"cannot serve gRPC at {gateway.grpc_target}: {e}",
            hint="the address may be in use: choose another gateway.grpc_target",
        ) from None


def _check(gateway: GatewaySettings) -> None:
    """Raise a `SettingsError` if an address or the TLS settings are invalid, or not safe without API keys."""
    url = urlsplit(gateway.http_url)
    if url.scheme != ("https" if gateway.tls_cert else "http") or url.hostname is None or url.port is None:
        raise SettingsError(
            f"gateway.http_url {gateway.http_url} is not http://host:port (https with gateway.tls_cert)",
            hint="correct it",
        )
    if (gateway.tls_cert is None) != (gateway.tls_key is None) or (gateway.tls_client_ca and not gateway.tls_cert):
        raise SettingsError(
            "gateway.tls_cert and gateway.tls_key belong together",
            hint="set both; gateway.tls_client_ca requires them",
        )
    _check_tls(gateway)
    hosts = (url.hostname, gateway.grpc_target.rpartition(":")[0].strip("[]"))
    if gateway.auth == "none" and (reached := [h for h in hosts if not is_loopback(h)]):
        raise SettingsError(
            f"gateway.auth is none, but {' and '.join(reached)} can be reached from elsewhere",
            hint="set gateway.auth=keys, or use a loopback address",
        )


def _check_tls(gateway: GatewaySettings) -> None:
    if gateway.tls_cert is None or gateway.tls_key is None:
        return
    try:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(gateway.tls_cert, gateway.tls_key, password="")  # prevents a prompt
        if gateway.tls_client_ca:
            context.load_verify_locations(gateway.tls_client_ca)
    except OSError as e:
        raise SettingsError(
            f"gateway.tls_cert, tls_key or tls_client_ca cannot be used: {e}",
            hint="use readable PEM files; the key must belong to the certificate and have no password",
        ) from None
