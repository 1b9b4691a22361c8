"""The process ``fluvial api``, which serves the read API and the web page.

This module connects to Cassandra and Kafka, assembles the parts from `fluvial.serving.api`, and runs the HTTP server and the
optional MySQL server until a signal arrives. It replaces the parts that depend on declarations when `fluvial apply` changes them.
It also provides the readiness check, the metrics, and a cached status of the deployment.
"""

import asyncio
import gc
import logging
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import pyarrow as pa

from fluvial.base.cassandra import close, connect
from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily, ServiceCollector
from fluvial.base.output.json_values import json_rows
from fluvial.base.query.cells import load
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.registry import open_registry
from fluvial.base.web.access_log import access_log, observed_logins
from fluvial.base.web.http_server import HttpServer
from fluvial.base.web.keys import ANONYMOUS_READER, KeyFile
from fluvial.base.web.loopback import is_loopback, loopback_only
from fluvial.deployment.monitoring.health import Heartbeat
from fluvial.deployment.monitoring.observer import DeploymentObserver, status_metrics
from fluvial.deployment.monitoring.problems import hide_record_errors
from fluvial.errors import FluvialError, SettingsError
from fluvial.services.following import following_declarations
from fluvial.services.lifecycle import SPARE_FILES, cached, raise_open_file_limit, stop_on_signal
from fluvial.serving.api.access import AccessControl, series_by_id
from fluvial.serving.api.app import api_app
from fluvial.serving.api.capacity import Capacity, count_scan_threads
from fluvial.serving.api.context import Api, ApiMetrics
from fluvial.serving.api.declaration import describe_declaration
from fluvial.serving.api.freshness import FreshnessService
from fluvial.serving.api.live import LiveHub
from fluvial.serving.api.live_topics import ResultTopics
from fluvial.serving.api.parameters import CursorSigner, Limits
from fluvial.serving.api.reader import CassandraReader, SelectSession, reading_settings
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.api.stored_views import StoredViews
from fluvial.serving.freshness import FreshnessObserver, list_copies
from fluvial.serving.sql import Database
from fluvial.settings import ApiSettings, Settings
from fluvial.stream_apps.plan.applied import AppliedDeclarations
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

READY_SECONDS = 3.0
# Readiness requests need no key, so they share one query within this time.
READY_CACHE_SECONDS = 1.0
# How long the status of the deployment is cached.
REFRESH_SECONDS = 2.0
# The garbage collector's threshold: about the number of objects in a few responses. Python's default of 700 is exceeded within
# one response.
GC_THRESHOLD = 50_000
# The GIL's switch interval. After each system call, a lookup waits this long for a thread that scans. Python's default is 5 ms.
SWITCH_SECONDS = 0.0001


class ApiServiceError(FluvialError):
    """The API cannot start."""


async def run_api(settings: Settings, catalog: Catalog, *, ready: Callable[[], None] = lambda: None) -> None:
    """Serve until SIGINT or SIGTERM. Then end live streams, complete current requests, and return.

    Raises:
        ApiServiceError, SettingsError: the address is in use, or not safe without keys.
        FluvialError: Cassandra does not answer.
    """
    api_settings = settings.api
    check_settings(api_settings)
    raise_open_file_limit(api_settings.max_connections + SPARE_FILES)
    settings = settings.model_copy(update={"cassandra": reading_settings(settings.cassandra, api_settings)})
    session = await asyncio.to_thread(connect, settings.cassandra, "read")
    status = CachedDeploymentStatus(DeploymentObserver(settings, catalog))
    pool = ThreadPoolExecutor(api_settings.threads + count_scan_threads(api_settings.threads), "api")
    database = Database(session, settings, catalog)
    statements = StatementRunner(database)
    try:
        with open_registry(settings.registry) as registry:
            live = LiveHub(
                ResultTopics(settings.kafka, catalog, registry), max_subscribers=api_settings.max_live,
                queue_rows=api_settings.live_queue_rows, heartbeat_seconds=api_settings.heartbeat_seconds,
            )  # fmt: skip
            reader = CassandraReader(session, settings.cassandra.keyspace)
            reader.view_readers = database.view_readers
            api = build_api(
                api_settings, reader, pool, live=live, status=status, rules=tuple,
            )  # fmt: skip
            api.sql = statements
            _declare(api, reader, session, settings, catalog)

            async def switch(_: Catalog, edited: Catalog) -> None:
                _declare(api, reader, session, settings, edited)
                await live.replace_source(ResultTopics(settings.kafka, edited, registry))
                edited_database = Database(session, settings, edited)
                statements.replace_database(edited_database)
                reader.view_readers = edited_database.view_readers
                await asyncio.to_thread(status.replace_observer, DeploymentObserver(settings, edited))

            heartbeat = Heartbeat()
            api.counts.registry.register(
                ServiceCollector(lambda: _process_metrics(heartbeat), lambda: _status_metrics(status))
            )
            beating = asyncio.create_task(heartbeat.beat())
            app = loopback_only(api_app(api)) if api_settings.auth == "none" else api_app(api)
            app = access_log(app) if api_settings.access_log else app
            server = HttpServer(app, api_settings.url, api_settings, ready)
            await asyncio.to_thread(_warm_up)
            log.info("api: %s", api_settings.url)
            _warn_without_keys(api_settings)
            try:
                async with (
                    following_declarations(settings, catalog, _choose_finished, switch),
                    _mysql_server(api, statements, api_settings),
                ):
                    await _serve(server, live, api_settings)
            finally:
                beating.cancel()
    finally:
        statements.close()
        pool.shutdown(cancel_futures=True)
        status.close()
        close(session)


def _choose_finished(deployment: DeploymentRecord, applied: AppliedDeclarations) -> AppliedDeclarations | None:
    """Return the declarations to adopt; None while an edited view is still being rebuilt.

    The SQL of a view decides which API keys may read it, so the new SQL must not apply before the view's Cassandra table has the
    new rows.
    """
    is_rebuilding = any(rebuild.is_unfinished for rebuild in deployment.rebuilds.values() if rebuild.earlier_digests)
    return None if is_rebuilding else applied


def _warn_without_keys(api_settings: ApiSettings) -> None:
    keys_file = api_settings.keys_file
    if api_settings.auth == "keys" and not any(key.valid and key.tables for key in KeyFile(keys_file).all()):
        log.warning(
            "api: requests need an API key, but %s has none that may read. Create one with "
            "`fluvial keys add NAME --read all-views`; or, for this machine only, run `fluvial api --auth none`",
            keys_file,
        )


def _declare(api: Api, reader: CassandraReader, session: Any, settings: Settings, catalog: Catalog) -> None:
    """Replace the parts of the API that depend on the declarations. Later requests use the new parts."""
    api.access_control.by_id = series_by_id(catalog, settings.gateway.pseudonyms)
    api.rules = partial(reader.alert_rules, catalog)
    api.declaration = describe_declaration(settings, catalog)
    observer = FreshnessObserver(settings, catalog, catalog.views, copies=list_copies(catalog))
    api.freshness = FreshnessService(observer, catalog)
    api.stored_views = StoredViews(settings, catalog, SelectSession(session))


def _mysql_server(api: Api, statements: StatementRunner, api_settings: ApiSettings) -> AbstractAsyncContextManager[Any]:
    """Return a context manager that serves the MySQL protocol, or does nothing if ``api.mysql_url`` is not set.

    Raises:
        SettingsError: its packages are not installed.
    """
    if api_settings.mysql_url is None:
        return nullcontext()
    try:
        from fluvial.serving.api.mysql.server import mysql_server
    except ModuleNotFoundError as e:
        raise SettingsError(f"api.mysql_url needs the package {e.name}", hint="pip install 'mysql-mimic<3.1'") from None
    return mysql_server(api, statements, api_settings)


def _warm_up() -> None:
    """Load what the first response needs, and exclude all existing objects from garbage collection.

    They are a quarter of a million objects, none of them garbage; scanning them took two fifths of the time under load.
    """
    load()
    json_rows(pa.record_batch({"n": [1]}))
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD, 10, 10)
    sys.setswitchinterval(SWITCH_SECONDS)


def build_api(
    api_settings: ApiSettings,
    reader: CassandraReader,
    pool: ThreadPoolExecutor,
    *,
    live: LiveHub | None,
    status: Callable[[], Any] | None,
    rules: Callable[[], tuple[str, ...]],
) -> Api:
    """Create the state that all routes share.

    Args:
        live: serves the streams of changed rows; None if there are no such streams.
        status: returns the status of the deployment; None if it is not monitored.
        rules: returns the names of the alert rules.
    """
    configured = api_settings.secret("cursor_secret")
    secret = secrets.token_bytes(32) if configured is None else configured.encode()

    counts = ApiMetrics(metrics.new_registry("api"))
    login = observed_logins(KeyFile(api_settings.keys_file).grant, counts.failed_logins.inc)

    async def is_ready() -> str | None:
        try:
            async with asyncio.timeout(READY_SECONDS):
                return await asyncio.to_thread(not_ready_reason, reader, live)
        except TimeoutError:
            return "Cassandra does not answer"

    return Api(
        reader=reader,
        cursors=CursorSigner(secret, api_settings.cursor_seconds),
        limits=Limits(
            api_settings.max_rows, min(api_settings.default_rows, api_settings.max_rows), api_settings.max_keys
        ),
        access_control=AccessControl(
            login, api_settings.requests_per_second, ANONYMOUS_READER if api_settings.auth == "none" else None
        ),
        counts=counts,
        capacity=Capacity(pool, api_settings.threads, api_settings.max_in_flight),
        ready=cached(is_ready, READY_CACHE_SECONDS),
        key_lookups=reader.key_lookups,
        private_metrics=api_settings.metrics_auth == "keys",
        status=status,
        hide_record_errors=hide_record_errors,
        live=live,
        rules=rules,
    )


class CachedDeploymentStatus:
    """Observes the deployment on request, at most every two seconds.

    An observation takes seconds if a server does not answer. Other callers then get the previous one without waiting.
    """

    def __init__(self, look: DeploymentObserver) -> None:
        self._look = look
        self._lock = threading.Lock()
        self._found: Any = None
        self._until = 0.0

    def __call__(self) -> Any:
        """Return the latest observation. Blocking."""
        if not self._lock.acquire(blocking=self._found is None):
            return self._found
        try:
            if time.monotonic() >= self._until:
                self._found = self._look.observe()
                self._until = time.monotonic() + REFRESH_SECONDS
            return self._found
        finally:
            self._lock.release()

    def replace_observer(self, observer: DeploymentObserver) -> None:
        """Use the observer of changed declarations from now on, and close the previous observer. Blocking."""
        with self._lock:
            self._look.close()
            self._look = observer

    def close(self) -> None:
        """Close the connections."""
        self._look.close()


def _process_metrics(heartbeat: Heartbeat) -> Iterator[MetricFamily]:
    yield MetricFamily(metrics.LOOP_DELAY, {("api",): max(heartbeat.delay_seconds, heartbeat.silent_seconds)})


def _status_metrics(status: CachedDeploymentStatus) -> Iterator[MetricFamily]:
    """Yield metrics of the whole deployment; none if it cannot be observed."""
    try:
        view = status()
    except FluvialError as e:
        log.warning("api: cannot observe the deployment: %s", e)
        return
    yield from status_metrics(view)


def not_ready_reason(reader: CassandraReader, live: LiveHub | None) -> str | None:
    """Return why requests cannot be served at the moment. Blocking."""
    if live is not None and live.closing:
        return "the API is shutting down"
    try:
        reader.probe()
    except FluvialError:
        return "Cassandra does not answer"
    return None


async def _serve(server: HttpServer, live: LiveHub, api_settings: ApiSettings) -> None:
    async def end(stop: asyncio.Event) -> None:
        await stop.wait()
        await live.close()
        server.should_exit = True

    with stop_on_signal() as stop:
        ending = asyncio.create_task(end(stop))
        try:
            await server.serve()
        except SystemExit:  # raised by uvicorn if it cannot start
            raise ApiServiceError(
                f"cannot serve at {api_settings.url}", hint="the address may be in use: choose another api.url"
            ) from None
        finally:
            ending.cancel()
            await live.close()


def check_settings(api_settings: ApiSettings) -> None:
    """Check the settings of the API for contradictions.

    Raises:
        SettingsError: the address is invalid, or not safe without keys.
    """
    url = urlsplit(api_settings.url)
    if url.scheme != ("https" if api_settings.tls_cert else "http") or url.hostname is None or url.port is None:
        raise SettingsError(
            f"api.url {api_settings.url} is not http://host:port (https with api.tls_cert)", hint="correct it"
        )
    if (api_settings.tls_cert is None) != (api_settings.tls_key is None):
        raise SettingsError("api.tls_cert and api.tls_key belong together", hint="set both")
    if api_settings.auth == "none" and not is_loopback(url.hostname):
        raise SettingsError(
            f"api.auth is none, but {url.hostname} can be reached from elsewhere",
            hint="set api.auth=keys (`fluvial keys add NAME --read all-views`), or use a loopback address",
        )
