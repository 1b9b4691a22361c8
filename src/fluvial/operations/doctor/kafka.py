"""The checks of `fluvial doctor` for Kafka (brokers, topics, permissions, consumer groups, tasks) and the schema registry."""

from collections.abc import Iterator, Mapping
from email.utils import parsedate_to_datetime

from fluvial.base.diagnostics.counts import count_of, name_all
from fluvial.base.formats.division import MAX_TASKS_PER_WORKER, Division
from fluvial.base.transport.admin import RIGHTS_HINT, KafkaAdmin, KafkaRequestError, partitions_of
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.group_members import MISSING_GROUP
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.server_status import registry_status
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS
from fluvial.deployment.provision.replication import list_brokers
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.operations.doctor.advice import SKEW_ERROR_SECONDS, SKEW_SECONDS, check_skew, convert_findings
from fluvial.operations.doctor.configuration import loopback
from fluvial.secret_texts import mask_credentials
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog


def check_kafka(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return findings about the brokers, topics, permissions and groups. Blocking."""
    admin = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS)
    known = admin.metadata()
    yield Problem(f"{count_of(len(known.brokers), 'broker')} at {settings.kafka.brokers}", area="kafka", level="ok")
    replicas = max(settings.kafka.replication_factor or 1, settings.kafka.min_insync_replicas or 1)
    if replicas > len(known.brokers):
        yield Problem(
            f"{count_of(len(known.brokers), 'broker')} up, {replicas} replicas configured",
            "start the missing brokers (see `fluvial status --all`)", "topics cannot be created, or writes fail", "kafka",
            "error",
        )  # fmt: skip
    if settings.kafka.replication_factor is None and len(list_brokers(known)) == 1:
        yield Problem(
            "the cluster has only one broker", "in production, use three", "if its disk is lost, so are its events", "kafka",
            "note" if loopback(settings.kafka.brokers) else "warning",
        )  # fmt: skip
    yield from check_permissions(settings, catalog, admin)
    catalog = read_deployed_catalog(settings, catalog)
    specs = topic_specs(catalog, settings.kafka, settings.worker.group)
    present = [s for s in specs if s.name in known.topics]
    yield from convert_findings("topics", ensure_topics(admin.client, present))
    yield from check_groups(settings, admin)
    if catalog.tables and len(present) == len(specs):
        counts = {spec.name: len(known.topics[spec.name].partitions) for spec in specs}
        yield from check_tasks(settings, catalog, counts, count_workers(settings, admin))
    yield from _check_timestamps(
        settings, admin, [t.name for t in catalog.topics if t.role == "events" and t.name in known.topics]
    )


def check_permissions(settings: Settings, catalog: Catalog, admin: KafkaAdmin) -> Iterator[Problem]:
    """Return the services whose users lack ACLs, as they can after an upgrade or with a new view. Blocking."""
    from fluvial.deployment.provision.service_acls import find_missing_permissions, request_acls  # loads numba

    try:
        acls = request_acls(admin)
    except KafkaRequestError as e:
        remedy = "run this command as a user with Describe on the cluster"
        yield Problem(e.message, remedy, "it is unknown whether services have their permissions", "rights", "note")
        return
    # `fluvial init` derives the permissions for all divisions from the first.
    undivided = catalog.with_division(Division())
    for principal, missing in find_missing_permissions(settings, undivided, acls).items():
        what = f"{principal} lacks the {name_all('permission', missing)}"
        remedy = "run `fluvial init --rights create`, or grant what `--rights show` lists"
        yield Problem(what, remedy, "its service can fail, now or after a resize", "rights")


def count_workers(settings: Settings, admin: KafkaAdmin) -> int:
    """Return the number of members in the workers' consumer group, or 0 if Kafka does not tell. Blocking."""
    try:
        return len(admin.describe_group(settings.worker.group).members)
    except KafkaRequestError:  # `check_groups` reports it
        return 0


def check_tasks(settings: Settings, catalog: Catalog, partitions: Mapping[str, int], workers: int) -> Iterator[Problem]:
    """Compare the deployed tasks with the settings and the running workers. ``partitions`` has the count of each topic."""
    table = max(catalog.tables.values(), key=lambda table: partitions[table.task_topic])
    tasks = partitions[table.task_topic]
    parallelism = settings.worker.parallelism
    deployed = f"table {table.name} has {count_of(tasks, 'task')}"
    what = f"{deployed} for {count_of(workers, 'worker')}"
    remedy = f"set worker.parallelism to {workers}, then run `fluvial apply`"
    if parallelism not in (None, tasks):
        yield Problem(
            f"worker.parallelism is {parallelism}, but {deployed}", APPLY_HINT, "it has no effect yet", "tasks", "note"
        )
    elif workers and tasks > workers * MAX_TASKS_PER_WORKER:
        yield Problem(what, remedy, "each task adds work to every refresh, which delays the views", "tasks", "note")
    elif workers > tasks:
        yield Problem(what, remedy, "the other workers run no views", "tasks", "note")


def check_groups(settings: Settings, admin: KafkaAdmin) -> Iterator[Problem]:
    """Return findings about the consumer groups of workers and sinks. Blocking."""
    for role, group in (("worker", settings.worker.group), ("sink", settings.sink.group)):
        try:
            description = admin.describe_group(group)
        except KafkaRequestError as e:
            if e.is_denied:
                yield Problem(
                    f"Kafka's user lacks the permission Describe for group {group}", RIGHTS_HINT,
                    f"it is unknown whether a {role} is running", "groups", "error",
                )  # fmt: skip
                continue
            description = MISSING_GROUP
        state = description.state
        members = len(description.members)
        if state == "stable":
            yield Problem(f"{group}: {count_of(members, role)}, stable", area="groups", level="ok")
        elif state not in ("missing", "empty"):
            yield Problem(
                f"{group} is {state.replace('_', ' ')}",
                "check again in a minute; if it continues, a member restarts repeatedly: see its log",
                "records wait during a rebalance", "groups",
            )  # fmt: skip


def _check_timestamps(settings: Settings, admin: KafkaAdmin, topics: list[str]) -> Iterator[Problem]:
    """Check for records with timestamps in the future, which mean that the clock of a broker or producer is ahead."""
    places = partitions_of(admin.find_partition_counts(topics))
    newest = max(admin.newest_timestamps(places).values(), default=-1)
    ahead = newest / 1000 - settings.clients.wall_clock()
    if ahead > SKEW_SECONDS:
        yield Problem(
            f"the log has records with timestamps {ahead:.1f} s in the future",
            "run an NTP client on every broker and on this machine", "retention and lag are based on these timestamps",
            "clocks", "error" if ahead > SKEW_ERROR_SECONDS else "warning",
        )  # fmt: skip


def check_registry(settings: Settings) -> Iterator[Problem]:
    """Return findings about the answer of the registry, and about its clock. Blocking."""
    import httpx

    subjects = count_of(len(registry_status(settings.registry, "").subjects), "subject")
    yield Problem(f"{subjects} at {mask_credentials(settings.registry.url)}", area="registry", level="ok")
    try:
        before = settings.clients.wall_clock()
        date = httpx.get(settings.registry.url, timeout=TIMEOUT_SECONDS).headers.get("date")
        after = settings.clients.wall_clock()
    except httpx.HTTPError:
        return
    if date:
        # The header has a resolution of one second, so the server's time is up to one second later.
        server_time = parsedate_to_datetime(date).timestamp()
        off = server_time - after if server_time > after else min(0.0, server_time + 1.0 - before)
        yield check_skew("registry", off)
