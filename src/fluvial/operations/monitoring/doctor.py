"""``fluvial doctor``: examine settings, packages and servers, compare them with the declarations, and recommend fixes."""

import re
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlsplit

from fluvial.diagnostics.counts import count_of
from fluvial.diagnostics.logs import mask_credentials
from fluvial.errors import FluvialError
from fluvial.formats.division import MAX_TASKS_PER_WORKER, Division
from fluvial.formats.versions import MARK
from fluvial.operations.monitoring.servers import (
    SERVER_NAMES,
    SLOW_HINT,
    TIMEOUT_SECONDS,
    next_step,
    retry_slow,
    unreachable,
)
from fluvial.operations.provision import Finding, SettingDifference
from fluvial.operations.provision.deployment import declared_migrations
from fluvial.operations.provision.retention import find_short_retentions
from fluvial.operations.provision.tables import TableDefinitions, ensure_keyspace, missing_tables, verify_table
from fluvial.operations.provision.topics import ensure_topics, required_retentions, topic_specs
from fluvial.operations.snapshots.records import read_last_backup
from fluvial.plan.graph import Catalog
from fluvial.producers.convert.privacy import PSEUDONYM, pseudonym_keys
from fluvial.serving.query import describe_table, describe_tables, known_keys
from fluvial.serving.query.tables import KNOWN_PARTITIONS, TOMBSTONES_HINT
from fluvial.serving.web.keys import KeyFile
from fluvial.serving.web.loopback import is_loopback
from fluvial.settings import Settings
from fluvial.storage.cassandra import DRIVER_ERRORS, connected
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.transport.admin import RIGHTS_HINT, KafkaAdmin, KafkaRequestError, partitions_of
from fluvial.transport.deployment import APPLY_HINT, read_deployment
from fluvial.transport.group_members import MISSING_GROUP, GroupDescription

# Clocks do not affect results, except for events rejected as too far ahead, retention, and displayed times.
SKEW_SECONDS, SKEW_ERROR_SECONDS = 0.5, 30.0
# The full declaration of a table is too long for a finding.
MAX_LISTED_LENGTH = 60
MISSING = "missing"
# How long before their expiry API keys are reported.
EXPIRY_DAYS = 14

Level = Literal["ok", "note", "warning", "error"]

FREE_SHARE, FREE_BYTES = 0.1, 5 << 30
# Private APIs of Faust and of the driver are used, so other versions of them are untested.
_PINNED = re.compile(r"^([A-Za-z0-9._-]+)(?:\[[^\]]*\])?==([0-9.]+)")


@dataclass(frozen=True, slots=True)
class Advice:
    """A finding: what was found, why it matters, and what to do. The last two are empty if there is no problem."""

    level: Level
    area: str
    what: str
    why: str = ""
    do: str = ""


def examine(settings: Settings, catalog: Catalog, cluster: Path | None = None) -> list[Advice]:
    """Return all findings. ``cluster`` is the local cluster's directory, if there is one. Blocking."""
    found = [*check_settings(settings), *check_packages(), *_check_server("keys", lambda: list(check_keys(settings)))]
    missing, slow_servers = retry_slow(settings, unreachable(settings, SERVER_NAMES))
    found += [Advice("warning", name, "it answers slowly", "commands may time out", SLOW_HINT) for name in slow_servers]
    if catalog.tables and "kafka" not in {m.server for m in missing}:
        with suppress(FluvialError):  # the check of Kafka reports it
            catalog = catalog.with_division(read_deployment(settings).division)
    found += [Advice("error", m.server, f"cannot reach {m}", "most commands need it", next_step([m])) for m in missing]
    for area, check in (
        ("kafka", lambda: list(_kafka(settings, catalog))),
        ("registry", lambda: list(_registry(settings, catalog))),
        ("cassandra", lambda: list(_cassandra(settings, catalog))),
        ("disk", lambda: list(check_disk(cluster) if cluster else ())),
    ):
        if area not in {m.server for m in missing}:
            found += _check_server(area, check)
    if not missing:
        found += _check_server("stores", lambda: list(check_stores(settings, catalog)))
        found += _check_server("functions", lambda: list(check_functions(settings, catalog)))
    if (catalog.tables or catalog.views) and "kafka" not in {m.server for m in missing}:
        found += _check_server("views", lambda: list(check_views(settings, catalog)))
        found += _check_server("storage", lambda: list(check_storage(settings)))
    return found


def check_skew(area: str, seconds: float) -> Advice:
    """Return a finding about the difference between a server's clock and the local one (positive: it is ahead)."""
    message = f"its clock is {abs(seconds):.1f} s {'ahead of' if seconds > 0 else 'behind'} this machine's"
    if abs(seconds) <= SKEW_SECONDS:
        return Advice("ok", area, "its clock agrees with this machine's")
    return Advice(
        "error" if abs(seconds) > SKEW_ERROR_SECONDS else "warning", area, message,
        "event times seem early or late, and retention deletes records too early or too late",
        "run an NTP client (chrony) on every machine",
    )  # fmt: skip


def _check_server(area: str, check: Callable[[], list[Advice]]) -> list[Advice]:
    try:
        return check()
    except FluvialError as e:
        return [Advice("error", area, e.message, "most commands need it", e.hint or "check it with `fluvial status`")]
    except DRIVER_ERRORS as e:
        message = f"Cassandra accepted the connection, but a query failed: {type(e).__name__}: {e}"
        return [
            Advice(
                "error",
                area,
                message,
                "rows cannot be written or read",
                "check Cassandra's log, and the permissions of the role",
            )
        ]


def _kafka(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    admin = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS)
    known = admin.metadata()
    yield Advice("ok", "kafka", f"{count_of(len(known.brokers), 'broker')} at {settings.kafka.brokers}")
    replicas = max(settings.kafka.replication_factor, settings.kafka.min_insync_replicas)
    if replicas > len(known.brokers):
        yield Advice(
            "error", "kafka", f"{count_of(len(known.brokers), 'broker')} up, {replicas} replicas configured",
            "topics cannot be created, or writes fail", "start the missing brokers (see `fluvial status --all`)",
        )  # fmt: skip
    yield from check_permissions(settings, catalog, admin)
    catalog = read_deployed_catalog(settings, catalog)
    specs = topic_specs(catalog, settings.kafka, settings.worker.group)
    missing = [s.name for s in specs if s.name not in known.topics]
    if missing:
        more = f" ({len(missing) - 1} more like it)" if len(missing) > 1 else ""
        reason = admin.explain_missing(missing[0])
        yield Advice("error", "topics", f"{reason.message}{more}", "services cannot read or write it", reason.hint)
    present = [s for s in specs if s.name in known.topics]
    yield from _findings("topics", ensure_topics(admin.client, present, TIMEOUT_SECONDS))
    for short in find_short_retentions(admin, required_retentions(catalog, settings.kafka, settings.worker.group)):
        yield Advice("warning", "topics", f"topic {short.topic}: {short.problem}", short.risk, short.hint)
    lacking = [
        name
        for name in (s.name for s in present)
        if any(len(p.isrs) < len(p.replicas) for p in known.topics[name].partitions.values())
    ]
    if lacking:
        yield Advice(
            "error", "topics", f"{', '.join(lacking[:3])}: partitions lack in-sync replicas",
            "losing another broker may lose acknowledged events", "check that all brokers run and catch up",
        )  # fmt: skip
    yield from check_groups(settings, admin)
    if not missing:
        yield from check_partitioning(settings, catalog)
        if catalog.tables:
            counts = {spec.name: len(known.topics[spec.name].partitions) for spec in specs}
            yield from check_tasks(settings, catalog, counts, _count_workers(settings, admin))
    yield from _future(
        settings, admin, [t.name for t in catalog.topics if t.role == "events" and t.name in known.topics]
    )


def check_permissions(settings: Settings, catalog: Catalog, admin: KafkaAdmin) -> Iterator[Advice]:
    """Return the services whose users lack ACLs, as they can after an upgrade or with a new view. Blocking."""
    from fluvial.operations.provision.service_acls import find_missing_permissions, request_acls  # loads numba

    try:
        acls = request_acls(admin)
    except KafkaRequestError as e:
        remedy = "run this command as a user with Describe on the cluster"
        yield Advice("note", "rights", e.message, "it is unknown whether services have their permissions", remedy)
        return
    # `fluvial init` derives the permissions for all divisions from the first.
    undivided = catalog.with_division(Division())
    for principal, missing in find_missing_permissions(settings, undivided, acls).items():
        what = f"{principal} lacks the {list_names('permission', missing)}"
        remedy = "run `fluvial init --rights create`, or grant what `--rights show` lists"
        yield Advice("warning", "rights", what, "its service can fail, now or after a resize", remedy)


def _count_workers(settings: Settings, admin: KafkaAdmin) -> int:
    try:
        return len(admin.describe_group(settings.worker.group).members)
    except KafkaRequestError:  # `check_groups` reports it
        return 0


def check_tasks(settings: Settings, catalog: Catalog, partitions: Mapping[str, int], workers: int) -> Iterator[Advice]:
    """Compare the deployed tasks with the settings and the running workers. ``partitions`` has the count of each topic."""
    table = max(catalog.tables.values(), key=lambda table: partitions[table.task_topic])
    tasks = partitions[table.task_topic]
    parallelism = settings.worker.parallelism
    deployed = f"table {table.name} has {count_of(tasks, 'task')}"
    what = f"{deployed} for {count_of(workers, 'worker')}"
    remedy = f"set worker.parallelism to {workers}, then run `fluvial apply`"
    if parallelism not in (None, tasks):
        yield Advice(
            "note", "tasks", f"worker.parallelism is {parallelism}, but {deployed}", "it has no effect yet", APPLY_HINT
        )
    elif workers and tasks > workers * MAX_TASKS_PER_WORKER:
        yield Advice("note", "tasks", what, "each task adds work to every refresh, which delays the views", remedy)
    elif workers > tasks:
        yield Advice("note", "tasks", what, "the other workers run no views", remedy)


def check_partitioning(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    """Return the topics whose keys have events in several partitions, as of the workers' checkpoints. Blocking."""
    from fluvial.operations.audit.split_keys import find_split_topics  # loads numba

    try:
        split_topics = find_split_topics(settings, catalog)
    except FluvialError as e:
        yield Advice("warning", "partitions", e.message, "it is unknown whether producers agree on partitions", e.hint)
        return
    for split in split_topics:
        yield Advice("error", "partitions", split.problem, split.cause, split.remedy)


def check_stores(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    """Return what was lost, recreated or restored since rows were written. Blocking."""
    from fluvial.operations.stores.losses import describe_losses, find_losses  # loads numba
    from fluvial.operations.stores.saved_views import SavedViews

    try:
        saved_views = SavedViews(settings, catalog.select_views(settings.worker.pipelines))
        losses = saved_views.add_losses(find_losses(settings, catalog))
        gaps = saved_views.find_gaps()
    except FluvialError as e:
        yield Advice("warning", "stores", e.message, "it is unknown whether Kafka and Cassandra fit together", e.hint)
        return
    for stops_services, why in ((True, "new rows would be wrong, so services stop"), (False, "rows are missing")):
        for cause in describe_losses([loss for loss in losses if loss.stops_services == stops_services]):
            yield Advice("error", "stores", cause, why, APPLY_HINT)
    remedy = "run `fluvial apply`" if settings.storage.url else "set it for all services, then run `fluvial apply`"
    for gap in dict.fromkeys(gaps.values()):
        names = ", ".join(name for name in gaps if gaps[name] == gap)
        problem = f"the frozen rows of {names} are not saved: {gap}"
        yield Advice("warning", "stores", problem, "they would be lost with Cassandra", remedy)


def check_functions(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    """Return the views and pipelines whose checkpoints would not show every edit of their Python code. Blocking."""
    from fluvial.operations.monitoring.released_digests import find_untracked_definitions, read_current_manifests

    partitions = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS).find_partition_counts(list(catalog.plans()))
    if names := find_untracked_definitions(catalog, partitions, read_current_manifests(settings)):
        yield Advice(
            "warning",
            "functions",
            f"the checkpoints of {', '.join(names)} do not cover the classes and objects that functions use",
            "releases up to 0.4 missed edits of these, so rows may be those of former code",
            "edit nothing until workers of this release have run. If you made such an edit before, "
            "then raise the function's `version`, or rebuild the pipeline",
        )


def check_views(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    """Return the views that are incomplete or paused, and the tables that are left out. Blocking."""
    from fluvial.operations.monitoring.paused_views import read_paused_views
    from fluvial.operations.monitoring.stored_tables import read_left_out_tables
    from fluvial.stream_apps.views.audit.incomplete import find_incomplete_views  # loads numba

    if read_deployment(settings).is_sealed:
        remedy = "run `fluvial apply`, unless it is running"
        yield Advice("warning", "views", "a resize is not finished", "views get no new rows until then", remedy)
    for view in find_incomplete_views(settings, read_deployed_catalog(settings, catalog).views):
        yield Advice("warning", "views", view.problem, "its rows differ from its SELECT over all records", view.hint)
    for paused in read_paused_views(settings) if catalog.views else ():
        yield Advice("warning", "views", paused.problem, "it gets no new rows until a retry succeeds", paused.reason)
    for table in read_left_out_tables(settings, catalog) if catalog.tables else ():
        remedy = "declare it again, or drop it with `fluvial apply --drop-removed`"
        yield Advice(
            "warning", "views", f"table {table} is no longer declared", "its new records are not stored", remedy
        )


def check_storage(settings: Settings) -> Iterator[Advice]:
    """Return whether ``storage.url`` works, and has the files of the checkpoints in their sizes. Blocking."""
    from fluvial.operations.files.checking import FileChecker, find_needed_files  # loads numba
    from fluvial.stream_apps.checkpoints.opening import open_checkpoints
    from fluvial.stream_apps.checkpoints.storage import LOST_HINT

    store = open_checkpoints(settings)
    store.check_storage()
    storage = store.storage
    if storage is None:
        why = "the brokers' disks grow with the tables, and there are neither snapshots for an undo nor backups"
        yield Advice("note", "storage", "Kafka holds the files of tables and views", why, "set storage.url")
        return
    try:
        storage.probe()
    except FluvialError as e:
        yield Advice("warning", "storage", e.message, "workers, `apply` and `erase` write there", e.hint)
    files = {file.name: file for _, file in find_needed_files(settings, store)}
    sizes = storage.list_sizes(storage.root)
    suspects = [file for name, file in files.items() if storage.owns(name) and sizes.get(name) != file.stored_bytes]
    if problem := next(filter(None, map(FileChecker().find_problem, suspects)), ""):
        more = f" ({len(suspects) - 1} more; `fluvial storage verify` names them)" if len(suspects) > 1 else ""
        yield Advice("error", "storage", problem + more, "what reads it fails", LOST_HINT)
    elif problem := next(iter(FileChecker().find_damaged_lists(storage).values()), ""):
        yield Advice("error", "storage", problem, "backups and other tools read the lists", LOST_HINT)
    else:
        yield Advice("ok", "storage", f"{sum(sizes.values()) / 1e6:,.1f} MB in {storage}")
    workers = _count_workers(settings, KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS))
    yield from check_cache(settings, sum(file.stored_bytes for file in files.values()), workers)
    yield _check_backup(settings)
    if moving := sum(not storage.owns(name) for name in files):
        what = f"{count_of(moving, 'file')} still in Kafka, or in the folder of a former checkpoint topic"
        yield Advice("note", "storage", what, "their tables cannot be backed up", "let workers run: they move them")
    for other in storage.list_other_deployments():
        yield Advice(
            "note",
            "storage",
            f"{other} is of another cluster, or of a former checkpoint topic",
            "erasures don't reach it",
            "in the latter case, delete it once `fluvial storage backup` has copied all tables",
        )


def check_cache(settings: Settings, stored_bytes: int, workers: int) -> Iterator[Advice]:
    """Compare the size of the files of tables and views with the disk caches of the running workers."""
    stored_mb = stored_bytes / 1e6
    cache_mb = workers * settings.worker.view_disk_mb
    if workers and stored_mb > cache_mb:
        yield Advice(
            "note",
            "cache",
            f"tables and views have {stored_mb:,.0f} MB, and the workers cache {cache_mb:,} MB",
            "views are slower if they often need evicted files",
            "if fluvial_cache_misses_total keeps growing, raise worker.view_disk_mb "
            "(in the chart, services.worker.cache.gigabytes)",
        )


def _check_backup(settings: Settings) -> Advice:
    backup = read_last_backup(settings)
    remedy = "run `fluvial storage backup TARGET` regularly"
    if backup is None:
        return Advice("note", "backup", "none is known", "the storage may have the only copy of the tables", remedy)
    hours = max(time.time() - backup.complete_through_ms / 1_000, 0) / 3_600
    what = f"the last is {hours:,.1f} hours old: snapshot {backup.snapshot_id}"
    if 0 <= settings.kafka.retention_hours < hours:
        return Advice("warning", "backup", what, "Kafka deletes records that it lacks", remedy)
    return Advice("ok", "backup", what)


def check_groups(settings: Settings, admin: KafkaAdmin) -> Iterator[Advice]:
    """Return findings about the consumer groups of workers and sinks. Blocking."""
    for role, group in (("worker", settings.worker.group), ("sink", settings.sink.group)):
        try:
            description = admin.describe_group(group)
        except KafkaRequestError as e:
            if e.is_denied:
                yield Advice(
                    "error", "groups", f"Kafka's user lacks the permission Describe for group {group}",
                    f"it is unknown whether a {role} is running", RIGHTS_HINT,
                )  # fmt: skip
                continue
            description = MISSING_GROUP
        yield from _check_releases(role, description)
        state = description.state
        members = len(description.members)
        if state in ("missing", "empty"):
            yield Advice(
                "note",
                "groups",
                f"no {role} is running (group {group})",
                "events wait in Kafka",
                f"fluvial {role}, or fluvial run",
            )
        elif state == "stable":
            yield Advice("ok", "groups", f"{group}: {members} {role}{'s' if members > 1 else ''}, stable")
        else:
            yield Advice(
                "warning", "groups", f"{group} is {state.replace('_', ' ')}", "records wait during a rebalance",
                "check again in a minute; if it continues, a member restarts repeatedly: see its log",
            )  # fmt: skip


def _check_releases(role: str, group: GroupDescription) -> Iterator[Advice]:
    """Members do not name their release, but the newest format of marks that they read."""
    hosts = {
        group.members[member]
        for member, mark_format in group.mark_formats.items()
        if mark_format is not None and mark_format < MARK.newest
    }
    if hosts:
        yield Advice(
            "warning",
            "versions",
            f"{role}s of an earlier release run on {list_names('host', sorted(hosts))}",
            "they cannot read all that this release writes",
            "replace them as docs/upgrading.md describes",
        )


def _future(settings: Settings, admin: KafkaAdmin, topics: list[str]) -> Iterator[Advice]:
    """Check for records with timestamps in the future, which mean that the clock of a broker or producer is ahead."""
    places = partitions_of(admin.find_partition_counts(topics))
    newest = max(admin.newest_timestamps(places).values(), default=-1)
    ahead = newest / 1000 - time.time()
    if ahead > SKEW_SECONDS:
        yield Advice(
            "error" if ahead > SKEW_ERROR_SECONDS else "warning", "clocks",
            f"the log has records with timestamps {ahead:.1f} s in the future",
            "retention and lag are based on these timestamps", "run an NTP client on every broker and on this machine",
        )  # fmt: skip


def _registry(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    import httpx

    from fluvial.formats.avro.registry import Registry

    with Registry(settings.registry, timeout_seconds=TIMEOUT_SECONDS, retries=0) as registry:
        missing = [t.subject for t in catalog.topics if registry.registered_id(t.subject, dict(t.schema)) is None]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        yield Advice(
            "error",
            "registry",
            f"{missing[0]}{more} not registered as declared",
            "workers and sinks do not start",
            "`fluvial init`, or `fluvial apply` if a declaration has changed",
        )
    else:
        yield Advice(
            "ok", "registry", f"{len(catalog.topics)} schemas as declared at {mask_credentials(settings.registry.url)}"
        )
    try:
        before = time.time()
        date = httpx.get(settings.registry.url, timeout=TIMEOUT_SECONDS).headers.get("date")
        after = time.time()
    except httpx.HTTPError:
        return
    if date:
        # The header has a resolution of one second, so the server's time is up to one second later.
        server_time = parsedate_to_datetime(date).timestamp()
        off = server_time - after if server_time > after else min(0.0, server_time + 1.0 - before)
        yield check_skew("registry", off)


def _cassandra(settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    with connected(settings.cassandra, "read") as session:
        hosts = list(session.cluster.metadata.all_hosts())
        down = sorted(str(h.address) for h in hosts if not h.is_up)
        releases = sorted({str(h.release_version) for h in hosts})
        if down:
            yield Advice(
                "error", "cassandra", f"down: {', '.join(down)}", "rows have fewer replicas than configured",
                "start them; if they were down for more than three hours, run `nodetool repair`",
            )  # fmt: skip
        if len(releases) > 1:
            yield Advice(
                "warning", "cassandra", f"nodes of releases {' and '.join(releases)}",
                "schemas must not change in a mixed cluster", "finish the upgrade",
            )  # fmt: skip
        yield Advice(
            "ok", "cassandra", f"{len(hosts) - len(down)} of {len(hosts)} nodes up, release {', '.join(releases)}"
        )
        before = time.time()
        now_ms = session.execute("SELECT toUnixTimestamp(now()) AS now FROM system.local").one().now
        after = time.time()
        server_time = now_ms.timestamp() if hasattr(now_ms, "timestamp") else float(now_ms) / 1000
        yield check_skew(
            "cassandra", server_time - after if server_time > after else min(0.0, server_time - before + 0.001)
        )
        keyspace = settings.cassandra.keyspace
        query = "SELECT replication FROM system_schema.keyspaces WHERE keyspace_name = %s"
        row = session.execute(query, (keyspace,)).one()
        if row is None:
            yield Advice(
                "error", "cassandra", f"keyspace {keyspace} does not exist", "rows cannot be written", "fluvial init"
            )
            return
        replication = int(dict(row.replication).get(settings.cassandra.local_datacenter, 0) or 0)
        yield from check_consistency(
            settings.cassandra.write_consistency, settings.cassandra.read_consistency, max(replication, 1)
        )
        nodes = sum(h.datacenter == settings.cassandra.local_datacenter for h in hosts)
        if replication > nodes:
            yield Advice(
                "error", "cassandra", f"keyspace {keyspace} needs {replication} replicas, there are {nodes} nodes",
                "quorums cannot be reached", "add nodes, or lower the replication factor",
            )  # fmt: skip
        written = {p.table.name for p in catalog.pipelines} | ({"alerts"} if catalog.alert_sources else set())
        written |= {"sensor_readings"} if settings.sink.raw_readings else set()
        missing = missing_tables(session, keyspace, declared_migrations(catalog)) & written
        if missing:
            yield Advice(
                "error", "tables", f"{list_names('table', sorted(missing))}: missing", "a sink does not start without its tables",
                "`fluvial init` creates them; `fluvial replay` recomputes the rows",
            )  # fmt: skip
        present = [p for p in catalog.pipelines if p.table.name not in missing]
        specs = [catalog.results[p.name].spec for p in present]
        specs += [catalog.results[view.name].spec for view in catalog.views]
        tables = TableDefinitions(session, keyspace)
        comparisons = [ensure_keyspace(session, settings.cassandra)]
        comparisons += [verify_table(tables, spec) for spec in specs]
        yield from _findings("tables", comparisons)
        yield from check_readability(session, settings, catalog)
        hidden = {place.strip() for place in settings.gateway.pseudonyms.split(",")}
        for p in present:
            if p.table.partition_key and f"{p.source}:{p.table.partition_key[0]}" in hidden:
                keys = known_keys(session, describe_table(session, keyspace, p.table.name), KNOWN_PARTITIONS)
                yield from check_pseudonyms((key[0] for key in keys), settings.gateway.pseudonym_keys)


def check_readability(session: Any, settings: Settings, catalog: Catalog) -> Iterator[Advice]:
    """Return the declared tables of which Cassandra refuses to read a sample. Blocking."""
    from fluvial.operations.monitoring.readability import find_read_failure  # loads numba
    from fluvial.sinks.scans import table_lifetimes

    lifetimes = {**table_lifetimes(catalog.pipelines, settings.sink), **{view.name: None for view in catalog.views}}
    for table in describe_tables(session, settings.cassandra.keyspace):
        failure = find_read_failure(session, table, lifetimes[table.name]) if table.name in lifetimes else None
        if failure and failure.is_recoverable:
            consequence = "fluvial reads it in smaller ranges, which is slower; other CQL clients must do the same"
            yield Advice("warning", "tables", f"a plain CQL scan of {table.name} fails", consequence, TOMBSTONES_HINT)
        elif failure:
            problem = f"table {table.name} cannot be read: {failure.error}"
            yield Advice("error", "tables", problem, "queries, replays and rebuilds of it fail", TOMBSTONES_HINT)


def _findings(area: str, findings: list[Finding]) -> Iterator[Advice]:
    """Convert findings to advice, with one entry for all objects that differ in the same way."""
    grouped: dict[tuple[str, str, str, str], list[tuple[str, SettingDifference]]] = {}
    for f in findings:
        for d in f.differences:
            declared = d.declared if len(d.declared) <= MAX_LISTED_LENGTH else "differently"
            grouped.setdefault((f.kind, d.setting, d.found, declared), []).append((f.name, d))
    for (kind, setting, found, declared), members in grouped.items():
        yield Advice(
            "error" if kind in ("table", "keyspace") else "warning", area,
            f"{list_names(kind, [name for name, _ in members])}: "
            + (found if (setting, found) == (kind, MISSING) else f"{setting} is {found}, declared {declared}"),
            "fluvial is tested with the declared values", members[0][1].hint,
        )  # fmt: skip
    good = sum(not f.differences for f in findings)
    if good:
        yield Advice("ok", area, f"{good} of {len(findings)} as declared")


def list_names(kind: str, names: list[str]) -> str:
    """Return the first names and the number of others: ``topics a, b, c and 5 more``."""
    shown = ", ".join(names[:3])
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return f"{kind}{'s' if len(names) > 1 else ''} {shown}{more}"


def replicas_for(level: str, replication: int) -> int:
    """Return the number of replicas in one data centre that must respond at a consistency level."""
    quorum = replication // 2 + 1
    return {"ONE": 1, "LOCAL_ONE": 1, "TWO": 2, "ALL": replication}.get(level, quorum)


def check_consistency(write: str, read: str, replication: int) -> Iterator[Advice]:
    """Compare the consistency levels with the replication factor."""
    w, r = replicas_for(write, replication), replicas_for(read, replication)
    if max(w, r) > replication:
        yield Advice(
            "error", "cassandra", f"consistency {write if w > replication else read} needs {max(w, r)} replicas, "
            f"the keyspace has {replication}", "all requests fail", "raise the replication factor, or lower the level",
        )  # fmt: skip
    elif w + r <= replication:
        yield Advice(
            "warning", "cassandra", f"writes at {write} and reads at {read} may use different replicas",
            "reads may miss an acknowledged row for a while", "use LOCAL_QUORUM for both",
        )  # fmt: skip
    elif w == replication > 1:
        yield Advice(
            "warning", "cassandra", f"writes at {write} need all {replication} replicas",
            "one unavailable node stops the sink", "use LOCAL_QUORUM",
        )  # fmt: skip


def check_settings(settings: Settings) -> list[Advice]:
    """Return contradictory or risky settings, without contacting any server."""
    found = [*_kafka_settings(settings), *_cassandra_settings(settings), *_service_settings(settings)]
    return found or [Advice("ok", "settings", "no contradictions")]


def check_packages(declared: Iterable[str] | None = None) -> list[Advice]:
    """Return the pinned packages whose installed version is not the tested one."""
    found = []
    for line in requires("fluvial") or [] if declared is None else declared:
        pinned = _PINNED.match(line)
        if pinned is None or "extra ==" in line:
            continue
        name, wanted = pinned.groups()
        try:
            installed = version(name)
        except PackageNotFoundError:
            installed = "missing"
        if installed != wanted:
            found.append(
                Advice("error", "versions", f"{name} is {installed}, tested with {wanted}",
                       "fluvial uses its private API, which may differ", f"pip install {name}=={wanted}")
            )  # fmt: skip
    return found or [Advice("ok", "versions", f"fluvial {version('fluvial')}, pinned packages as tested")]


def check_disk(directory: Path) -> Iterator[Advice]:
    """Check the free space on the local cluster's disk."""
    if not directory.exists():
        return
    usage = shutil.disk_usage(directory)
    message = f"{usage.free / 2**30:.1f} GiB of {usage.total / 2**30:.0f} free at {directory}"
    if usage.free < min(FREE_BYTES, FREE_SHARE * usage.total):
        yield Advice(
            "error" if usage.free < FREE_BYTES / 10 else "warning", "disk", message,
            "Kafka stops when its disk is full, and Cassandra needs space for compaction",
            "free disk space, reduce kafka.retention_hours, or run `fluvial down --delete`",
        )  # fmt: skip
    else:
        yield Advice("ok", "disk", message)


def loopback(addresses: str) -> bool:
    """Whether all hosts (``host:port``, comma separated) are this machine."""
    hosts = [a.strip().rpartition(":")[0].strip("[]") or a.strip() for a in addresses.split(",") if a.strip()]
    return all(is_loopback(h) for h in hosts)


def _kafka_settings(settings: Settings) -> Iterator[Advice]:
    kafka = settings.kafka
    replicas, insync, here = kafka.replication_factor, kafka.min_insync_replicas, loopback(kafka.brokers)
    if insync > replicas:
        yield Advice(
            "error", "settings", f"kafka.min_insync_replicas is {insync}, kafka.replication_factor {replicas}",
            "no record can be acknowledged", "raise kafka.replication_factor, or lower kafka.min_insync_replicas",
        )  # fmt: skip
    elif insync == replicas > 1:
        yield Advice(
            "warning", "settings", f"kafka.min_insync_replicas and kafka.replication_factor are both {replicas}",
            "one unavailable broker stops all writes", f"set kafka.min_insync_replicas to {replicas - 1}",
        )  # fmt: skip
    elif replicas > 2 and insync == 1:
        yield Advice(
            "warning", "settings", "kafka.min_insync_replicas is 1",
            "an acknowledged record may exist on one broker only", "set kafka.min_insync_replicas to 2",
        )  # fmt: skip
    if replicas == 1:
        yield Advice(
            "note" if here else "warning", "settings", "kafka.replication_factor is 1",
            "if a broker is lost, so are its events", "in production, use 3 and min_insync_replicas 2",
        )  # fmt: skip
    if kafka.security_protocol == "PLAINTEXT" and not here:
        yield Advice(
            "warning", "settings", f"connections to Kafka at {kafka.brokers} use plain text",
            "others on the network can read and change events", "set kafka.security_protocol to SASL_SSL or SSL",
        )  # fmt: skip
    if kafka.sasl_username and not kafka.security_protocol.startswith("SASL"):
        yield Advice(
            "error", "settings", f"kafka.sasl_username is set, kafka.security_protocol is {kafka.security_protocol}",
            "the user name is ignored", "set kafka.security_protocol to SASL_SSL, or remove the user name",
        )  # fmt: skip
    if 0 <= kafka.retention_hours < 24:
        yield Advice(
            "warning", "settings", f"kafka.retention_hours is {kafka.retention_hours}",
            "a worker that is stopped for longer misses events", "set at least 72 (a weekend)",
        )  # fmt: skip


def _cassandra_settings(settings: Settings) -> Iterator[Advice]:
    cassandra = settings.cassandra
    here = all(is_loopback(h.strip()) for h in cassandra.contact_points.split(","))
    if cassandra.replication_factor == 1:
        yield Advice(
            "note" if here else "warning", "settings", "cassandra.replication_factor is 1",
            "if a node is lost, so are its rows, until a replay recomputes them", "in production, use 3",
        )  # fmt: skip
    if not here and cassandra.username is None:
        yield Advice(
            "warning", "settings", "cassandra.username is unset", "without authentication, anyone can write",
            "create separate roles for the sink and the API",
        )  # fmt: skip
    if not here and cassandra.ssl_ca_location is None and cassandra.secure_connect_bundle is None:
        yield Advice(
            "warning", "settings", "cassandra.ssl_ca_location is unset", "rows are sent over the network in plain text",
            "set it to the path of the CA's certificate",
        )  # fmt: skip


def _service_settings(settings: Settings) -> Iterator[Advice]:
    worker, sink, gateway = settings.worker, settings.sink, settings.gateway
    if worker.group == sink.group:
        yield Advice(
            "error", "settings", f"worker.group and sink.group are both {worker.group}",
            "Kafka would distribute the partitions among both services", "use different names",
        )  # fmt: skip
    if worker.checkpoint_seconds > 300:
        yield Advice(
            "warning", "settings", f"worker.checkpoint_seconds is {worker.checkpoint_seconds:.0f}",
            "workers may have to read this much of the log again", "use the default, 10",
        )  # fmt: skip
    if worker.stall_seconds <= settings.kafka.session_seconds:
        yield Advice(
            "warning", "settings", f"worker.stall_seconds ({worker.stall_seconds:.0f}) is not more than kafka.session_seconds",
            "a rebalance may be mistaken for a stalled partition", "set it to several times kafka.session_seconds",
        )  # fmt: skip
    tls = "set {0}.tls_cert and {0}.tls_key, or terminate TLS in a proxy".format
    for what, url, sent, fix in (
        ("the gateway", gateway.http_url, "keys and events", tls("gateway")),
        ("the API", settings.api.url, "keys and rows", tls("api")),
        ("the MQTT broker", gateway.mqtt_url or "", "passwords and events", "use mqtts:// in gateway.mqtt_url"),
        ("the registry", settings.registry.url, "passwords and schemas", "use https:// in registry.url"),
        ("the webhook", settings.alerts.webhook_url or "", "alerts", "use https:// in alerts.webhook_url"),
    ):
        parts = urlsplit(url)
        if parts.scheme in ("http", "mqtt") and not is_loopback(parts.hostname or ""):
            where = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
            yield Advice(
                "warning", "settings", f"{what} at {where} uses plain text", f"{sent} can be read by others", fix
            )


def check_pseudonyms(ids: Iterable[str], path: Path) -> Iterator[Advice]:
    """Check that stored pseudonyms are of keys in this machine's file, if it has one.

    Raises:
        SettingsError: other users can read the file.
    """
    if not path.exists():
        return
    used = {found[1] for i in ids if (found := PSEUDONYM.fullmatch(i))}
    if others := sorted(used - {key.name for key in pseudonym_keys(path)}):
        yield Advice(
            "warning", "pseudonyms", f"stored pseudonyms are of the key {', '.join(others)}, which is not in {path}",
            "one author counts as several", "use the same file for all gateways, feeds and imports",
        )  # fmt: skip


def check_keys(settings: Settings) -> Iterator[Advice]:
    """Return the API keys that expire soon.

    Raises:
        ApiKeyError: a key file cannot be read.
    """
    soon = datetime.now(UTC) + timedelta(days=EXPIRY_DAYS)
    for file in dict.fromkeys((settings.gateway.keys_file, settings.api.keys_file)):
        for key in KeyFile(file).all():
            if key.valid and key.expires and datetime.fromisoformat(key.expires) < soon:
                yield Advice(
                    "warning", "keys", f"the API key {key.name} expires on {key.expires[:10]}", "its clients will be rejected",
                    f"fluvial keys revoke {key.name}, then create a new key",
                )  # fmt: skip
