"""`Fluvial`: the class with which another Python program provisions a deployment, publishes, runs the services, and queries.

An object has two catalogs: ``catalog`` follows from the program's own declaration, and the "applied" one from what is deployed.
They differ while an edit waits for ``fluvial apply``; publishing and queries then use the applied one.
"""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

import pyarrow as pa

from fluvial.base.cassandra import close, connect
from fluvial.base.formats.parsing.timestamps import EARLIEST, parse_time
from fluvial.base.query import TimeRange, describe_table, plan, read
from fluvial.base.query.key_lookups.statements import LoopSession
from fluvial.base.query.key_lookups.views import KeyLookups
from fluvial.base.query.plan import DroppedColumnError, Order, Query, QueryTable
from fluvial.base.query.tables import reload_tables
from fluvial.base.results.key_names import name_value
from fluvial.base.transport.connection import accepts_connections
from fluvial.deployment.changes.declarations import choose_matching
from fluvial.deployment.provision import ProvisioningReport
from fluvial.deployment.provision.lease import hold_command_lease
from fluvial.errors import FluvialError, LeaseHeldError, PipelineError, ProvisioningError, SchemaError, SettingsError
from fluvial.library.events import EventData
from fluvial.library.publishing import EventPublisher
from fluvial.library.services import catch_up, run_services
from fluvial.library.threads import run_in_own_loop
from fluvial.operations.apply.initializing import apply_additions, create_missing, only_adds, store_first_declarations
from fluvial.serving.freshness import wait_for_views
from fluvial.serving.sql import Database, Options
from fluvial.settings import Settings, settings_from
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.pipelines.lookups import Lookup
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.applied import read_applied
from fluvial.stream_apps.plan.applied_loading import adopt_applied, is_applied, load_applied_catalog
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog

Key = str | int | Sequence[str | int | None] | None

# Cassandra does not order concurrent changes of its schema, not even in different keyspaces.
_provisioning = threading.Lock()
LEASE_WAIT_SECONDS = 10.0
_UNAPPLIED = "the declaration has edits that are not applied, so the deployed one stays in force; see `fluvial plan`"

log = logging.getLogger(__name__)


class Fluvial:
    """One deployment inside an asyncio program: its declaration, its settings and its connections.

    It reads no environment variables and no ``fluvial.toml``, and installs no signal or log handlers. It connects when a
    method needs it, and disconnects at the end of ``async with``.

    Args:
        declaration: one `Declaration` or several. Without any, ``worker.declarations`` and ``worker.shipped`` decide.
        settings: values by dotted name (``{"kafka.brokers": "…"}``) or by section (``{"kafka": {"brokers": "…"}}``), or a
            `Settings` object. With a declaration, ``worker.shipped`` is false unless it is set here.

    Attributes:
        settings: the complete settings.
        catalog: the checked graph of all topics, tables and views.

    Raises:
        SettingsError: a setting is unknown or invalid.
        PipelineError, SchemaError: the declaration is invalid.
    """

    def __init__(
        self,
        declaration: Declaration | Sequence[Declaration] = (),
        settings: Settings | Mapping[str, Any] | None = None,
    ) -> None:
        declarations = tuple(declaration) if isinstance(declaration, list | tuple) else (declaration,)
        for declared in declarations:
            if not isinstance(declared, Declaration):
                raise PipelineError(
                    f"Fluvial needs a Declaration, not a {type(declared).__name__}",
                    hint="use Fluvial(Declaration.from_sql(text), settings)",
                )
        self.settings = settings_from({"worker.shipped": False} if declarations else {}, settings or {})
        self.catalog = _load_own_catalog(self.settings, declarations)
        self._applied_catalog: Catalog | None = None
        for notice in self.catalog.notices:
            log.warning("%s", notice)
        self._events = EventPublisher(self.settings, self._load_applied)
        self._session: Any = None
        self._key_lookups: KeyLookups | None = None
        self._database: Database | None = None
        self._connecting = threading.RLock()
        self._services: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Return this object."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the connections, as `close` does."""
        await self.close()

    async def provision(self) -> ProvisioningReport:
        """Create the missing topics, schemas and tables, like ``fluvial init``. It can be called at every start.

        The first call deploys the declaration. A later one applies new tables, columns and views, if it has no other edits.
        Other changes need ``fluvial apply``: until then, it logs a warning, and this object uses the deployed declaration.

        While a command or another copy of the program changes the deployment, it waits for that.

        Raises:
            ProvisioningError: something exists, but differs from its declaration. It was not altered.
            ChangeError: an addition needs ``fluvial apply``, as for records that Kafka has deleted.
            FluvialError: a server is unavailable.
        """
        report = None
        while report is None:
            with suppress(LeaseHeldError):  # a thread cannot be cancelled, so it only waits for a while
                report = await asyncio.to_thread(self._provision)
        for finding in report.findings:
            for difference in finding.differences:
                raise ProvisioningError(
                    f"{finding.kind} {finding.name}: {difference.setting} is {difference.found}, "
                    f"declared {difference.declared}",
                    hint=difference.hint,
                )
        return report

    async def publish(self, topic: Topic | Lookup | str, events: EventData) -> int:
        """Publish events in their order, and return their number when Kafka has acknowledged all of them.

        Args:
            topic: the name of a table or topic, or a declared `Topic` or `Lookup`.
            events: dicts, or a table of PyArrow, pandas, polars or DuckDB. Times are datetimes with a zone, RFC 3339 texts
                or epoch numbers.

        Raises:
            InvalidEventsError: an event is invalid; none was published.
            PublishError: Kafka has not acknowledged all. Publish them again: their identity reveals repetitions.
        """
        return await self._events.publish(_name_of(topic), events)

    async def backfill(self, topic: Topic | str, events: EventData) -> int:
        """Publish past events in the order of their times, like ``fluvial import``. Views then change few of their earlier rows.

        It has the same arguments and errors as `publish`.
        """
        return await self._events.backfill(_name_of(topic), events)

    async def run(self) -> None:
        """Run what ``fluvial run`` runs, until the task is cancelled. `close` also cancels it.

        The services then complete their batches, write a checkpoint and leave their groups.

        Raises:
            FluvialError: a service cannot start or has failed, or this object runs its services already.
        """
        await self._serve(partial(run_services, self.settings, self.catalog, lambda: None))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Do what `run` does during an ``async with`` block, which begins when the services have connected.

        Raises:
            FluvialError: a service cannot start. If a service fails later, the block is cancelled and its error is raised.
        """
        started = asyncio.Event()
        note_start = partial(asyncio.get_running_loop().call_soon_threadsafe, started.set)
        try:
            async with asyncio.TaskGroup() as tasks:
                services = tasks.create_task(
                    self._serve(partial(run_services, self.settings, self.catalog, note_start))
                )
                services.add_done_callback(lambda _: started.set())
                await started.wait()
                if not services.done():
                    yield
                    services.cancel()
                    return
        except BaseExceptionGroup as group:
            if len(group.exceptions) > 1:
                raise
            raise group.exceptions[0] from group.exceptions[0].__cause__
        raise FluvialError("the services were stopped while they started", hint="call close() after the block")

    async def catch_up(self) -> None:
        """Run the services until all published events are in the results, like ``fluvial run --until-caught-up``.

        Raises:
            FluvialError: a service cannot start, or has failed.
        """
        await self._serve(partial(catch_up, self.settings, self.catalog))

    async def query(
        self,
        table: Pipeline | str,
        *keys: Key,
        start: datetime | str | None = None,
        end: datetime | str = "now",
        columns: Sequence[str] = (),
        order: Order | None = None,
        limit: int = 0,
        wait: float | None = None,
    ) -> pa.Table:
        """Return the rows of some keys, key after key, whose times are in a range.

        Args:
            table: a view, by its name or as a `Pipeline`. It needs no range and, without a bucket, no keys.
            keys: each is a value, or a tuple with a value per key field. A total over everything has none.
            start: a datetime with a zone, or a text such as ``"2026-03-01"`` (UTC) or ``"-6h"``.
                Without it, ``order="newest"`` and a ``limit`` give the newest rows of any age.
            end: the end of the range, which does not belong to it.
            columns: the columns of the result; by default all.
            order: whether the oldest or the newest row of a key comes first. By default, a view with an ``ORDER BY`` or the
                option ``order`` has that order, and otherwise the oldest comes first.
            limit: the greatest number of rows; 0: all.
            wait: first wait, for at most so many seconds, until a view has all events that are acknowledged now.

        Raises:
            StaleViewError: the wait has not sufficed.
            QueryError: the query does not fit the table, or Cassandra does not answer it.
        """
        now = datetime.now(UTC)
        span = None if start is None and end == "now" else _time_range(start, end, now)
        values = [key if isinstance(key, list | tuple) else [key] for key in keys]
        texts = [list(map(name_value, key)) for key in values]
        selected = [columns] if isinstance(columns, str) else columns

        def plan_on(described: QueryTable) -> Query:
            return plan(described, texts, span, columns=selected, order=order, limit=limit, default_order="oldest")

        def read_rows() -> pa.Table:
            session = self._ensure_session()
            described = describe_table(session, self.settings.cassandra.keyspace, _name_of(table))
            planned = plan_on(described)
            if wait is not None:
                wait_for_views(self.settings, self._load_applied(), [described.name], wait)
            return read(session, planned)

        if wait is None and self._key_lookups is not None:
            view = await self._key_lookups.find_view(_name_of(table))
            if (
                view is not None
                and view.accepts_keys(texts)
                and (rows := await view.read(plan_on(view.table))) is not None
            ):
                return pa.Table.from_batches([rows.to_batch()])
        try:
            return await asyncio.to_thread(read_rows)
        except DroppedColumnError:
            await asyncio.to_thread(reload_tables, self._ensure_session())
            return await asyncio.to_thread(read_rows)

    async def sql(
        self, statement: str, *, zone: str | None = None, max_read: int | None = None, wait: float | None = None
    ) -> pa.Table:
        """Return the result of a statement over tables, views and alerts, like ``fluvial sql``.

        Args:
            statement: one SELECT in DuckDB's dialect.
            zone: the time zone of its dates and times, such as ``"Europe/Berlin"``.
            max_read: how many rows it may read, instead of the limit of the settings.
            wait: first wait, for at most so many seconds, until its views have all events that are acknowledged now.

        Raises:
            StaleViewError: the wait has not sufficed.
            QueryError: the statement is invalid or exceeds a limit, or Cassandra does not answer.
        """
        options = Options(zone, max_read, wait_seconds=wait)
        database = await asyncio.to_thread(self._ensure_database) if self._database is None else self._database
        if (rows := await database.look_up(statement, options)) is not None:
            return pa.Table.from_batches([rows.to_batch()])
        return await asyncio.to_thread(lambda: database.collect(statement, options)[0])

    async def close(self) -> None:
        """Stop the services, wait for events that are on their way, and disconnect."""
        if self._services is not None:
            self._services.cancel()
            await asyncio.wait([self._services])
        try:
            await self._events.close()
        finally:
            await asyncio.to_thread(self._disconnect)

    async def _serve(self, start: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._services is not None:
            raise FluvialError(
                "this object runs its services already", hint="use one of run(), running() and catch_up() at a time"
            )
        self._services = asyncio.create_task(run_in_own_loop(start, f"fluvial-{self.settings.worker.group}"))
        try:
            await self._services
        finally:
            self._services = None

    def _provision(self) -> ProvisioningReport:
        settings = self.settings
        with hold_command_lease(settings, "Fluvial.provision()", LEASE_WAIT_SECONDS), _provisioning:
            applied = read_applied(settings)
            is_first = applied is None or not applied.sql
            catalog = (
                choose_matching(settings, self.catalog) if is_first else adopt_applied(settings, self.catalog, applied)
            )
            if applied and not is_first and not all(is_applied(applied, one) for one in self.catalog.declarations):
                if only_adds(catalog, self.catalog):
                    apply_additions(settings, self.catalog)
                    catalog = self.catalog
                else:
                    log.warning("%s", _UNAPPLIED)
            report = create_missing(settings, catalog)
            if is_first and report.ok:
                store_first_declarations(settings, catalog, applied)
        self._applied_catalog = catalog
        with self._connecting:
            if self._session is not None:  # it would learn of the new tables only seconds later
                self._session.cluster.refresh_schema_metadata()
        return report

    def _load_applied(self) -> Catalog:
        """Return the deployed declarations, as they were at the first call or the last `provision`. Blocking."""
        # Like the commands, it reads Cassandra while Kafka is down.
        if self._applied_catalog is None and accepts_connections(self.settings.kafka):
            self._applied_catalog = adopt_applied(self.settings, self.catalog, read_applied(self.settings))
        return self._applied_catalog or self.catalog

    def _ensure_session(self) -> Any:
        with self._connecting:
            if self._session is None:
                self._session = connect(self.settings.cassandra, "read")
                self._key_lookups = KeyLookups(LoopSession(self._session), self.settings.cassandra.keyspace)
            return self._session

    def _ensure_database(self) -> Database:
        with self._connecting:
            if self._database is None:
                catalog = self._load_applied()
                self._database = Database(self._ensure_session(), self.settings, catalog, functions=catalog.functions)
            return self._database

    def _disconnect(self) -> None:
        with self._connecting:
            database, session = self._database, self._session
            self._database = self._session = self._key_lookups = None
        if database is not None:
            database.close()
        if session is not None:
            close(session)


def _load_own_catalog(settings: Settings, declarations: Sequence[Declaration]) -> Catalog:
    """Return the catalog of the given declarations, or else of the configured files.

    If these files have a mistake, return the applied catalog: a file that is being edited must not keep a program from starting.
    """
    try:
        return load_catalog(settings, declarations)
    except PipelineError, SchemaError, SettingsError:
        if declarations or not accepts_connections(settings.kafka) or read_applied(settings) is None:
            raise
    catalog = load_applied_catalog(settings)
    if catalog.unapplied_notice:
        log.warning("%s", catalog.unapplied_notice)
    return catalog


def _name_of(declared: Topic | Pipeline | Lookup | str) -> str:
    return declared if isinstance(declared, str) else declared.name


def _time_range(start: datetime | str | None, end: datetime | str, now: datetime) -> TimeRange:
    begin, until = (parse_time(time, now) if isinstance(time, str) else time for time in (start, end))
    return TimeRange(begin or EARLIEST, until or now)
