"""Derives the Kafka ACLs and Cassandra grants that each service needs, and prints or creates them for `fluvial init --rights`.

A "service" here is any process or command with a user of its own, such as "worker", "erase" or "status". A "role" is that user's
name in Kafka and Cassandra, except in ``topic.role``, which is the purpose of a topic. The names of task topics change at each
resize.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.cassandra.names import SINK_PROGRESS_TABLE, protect_name
from fluvial.base.formats.division import ROUTER_INFIX, TASK_INFIX
from fluvial.base.formats.quoting import quote_name
from fluvial.base.query.tables import CATALOGUE
from fluvial.base.transport.command_lease import name_transactional_id
from fluvial.base.transport.deployment import deployment_topic
from fluvial.base.transport.erased import ERASED_TOPIC
from fluvial.base.transport.lease_topic import name_lease_topic
from fluvial.deployment.provision.key_fingerprints import FINGERPRINTS_TOPIC
from fluvial.deployment.provision.table_grants import add_pending_grants
from fluvial.deployment.provision.tables import DDL_SECONDS, CqlSession, TableDefinitions
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC, topic_specs
from fluvial.errors import ProvisioningError
from fluvial.producers.convert.privacy import DELETIONS, fields_of_topic
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.copy_names import copier_id, letter_topic, position_topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.shuffle_schemas import SHUFFLE_SUFFIX
from fluvial.stream_apps.views.freshness.waits import name_wait_group

Resource = Literal["topic", "group", "transactional-id"]
# Read and Write imply Describe.
Operation = Literal["Read", "Write", "Create", "Delete", "Describe", "DescribeConfigs", "AlterConfigs"]

TIMEOUT_SECONDS = 30.0
# Consumers that read fixed partitions use these names. They join no group, but librdkafka looks up its coordinator.
READER_GROUPS = {"topics": "fluvial-reader", "monitoring": "fluvial-look"}
DEAD_LETTERS_TRANSACTION = "fluvial-dead-letters"
POSTS = "social.posts"
FEED_TOPICS = ("fluvial.feeds.cursors", "social.deletions")
_KINDS = {"topic": ResourceType.TOPIC, "group": ResourceType.GROUP, "transactional-id": ResourceType.TRANSACTIONAL_ID}
_OPERATIONS = {
    "Read": AclOperation.READ,
    "Write": AclOperation.WRITE,
    "Create": AclOperation.CREATE,
    "Delete": AclOperation.DELETE,
    "Describe": AclOperation.DESCRIBE,
    "DescribeConfigs": AclOperation.DESCRIBE_CONFIGS,
    "AlterConfigs": AclOperation.ALTER_CONFIGS,
}


@dataclass(frozen=True, slots=True)
class Acl:
    """Kafka operations that are allowed on some resources of one kind. Prefixed names are the beginnings of theirs."""

    resource: Resource
    names: tuple[str, ...]
    operations: tuple[Operation, ...]
    pattern: Literal["literal", "prefixed"] = "literal"


@dataclass(frozen=True, slots=True)
class CqlGrant:
    """Cassandra permissions on a table or, with ``table`` None, on the keyspace."""

    permission: Literal["SELECT", "MODIFY", "CREATE", "ALTER", "DROP"]
    table: str | None = None


@dataclass(frozen=True, slots=True)
class ServiceRights:
    """The permissions of one service."""

    service: str
    acls: tuple[Acl, ...]
    grants: tuple[CqlGrant, ...] = ()


def service_rights(settings: Settings, catalog: Catalog) -> tuple[ServiceRights, ...]:
    """Return the permissions of all services.

    Raises:
        PipelineError: the settings name an unknown view or table.
    """
    first_rights = _list_first_rights(settings, catalog)
    further_acls = (
        _list_declaration_acls(settings, first_rights),
        _list_lease_acls(settings),
        _list_division_acls(settings, catalog) if catalog.tables else {},
        _list_fingerprint_acls(settings, catalog),
        _list_lag_acls(settings) if catalog.tables else {},
    )
    return tuple(
        replace(one, acls=(*one.acls, *(acl for acls in further_acls for acl in acls.get(one.service, ()))))
        for one in first_rights
    )


def _list_declaration_acls(settings: Settings, first_rights: Iterable[ServiceRights]) -> dict[str, tuple[Acl, ...]]:
    """Return what all services need to read the applied declarations, and `fluvial init` to store the first ones."""
    kafka = settings.kafka
    topic = kafka.topic(deployment_topic(settings.worker.group))
    reading = (_topics([topic], "Read"), _groups([kafka.id(READER_GROUPS["topics"])], "Describe"))
    lacking = [
        one.service
        for one in first_rights
        if not any(topic in acl.names and "Read" in acl.operations for acl in one.acls)
    ]
    return dict.fromkeys(lacking, reading) | {"init": (*reading, _topics([topic], "Write"))}


def _list_fingerprint_acls(settings: Settings, catalog: Catalog) -> dict[str, tuple[Acl, ...]]:
    """Return what services need to check their pseudonym keys, and to record them. Every feed has pseudonyms by default."""
    kafka = settings.kafka
    topic = kafka.topic(FINGERPRINTS_TOPIC)
    reading = (_topics([topic], "Read"), _groups([kafka.id(READER_GROUPS["topics"])], "Describe"))
    recording = (*reading, _topics([topic], "Create", "DescribeConfigs", "Write"))
    private_topics = {name for name in catalog.event_topics if fields_of_topic(settings.gateway.pseudonyms, name)}
    recorders = ["feed", *(["gateway", "import"] if private_topics else [])]
    if any(topic.name in private_topics for topic in catalog.external_topics(settings.worker.pipelines)):
        recorders += ["copier", "dead-letters", "init"]
    return dict.fromkeys(recorders, recording) | {"erase": reading}


def _list_lag_acls(settings: Settings) -> dict[str, tuple[Acl, ...]]:
    """Return the ACLs for views with a lag: services announce that they wait for one, and workers watch them and the sinks."""
    waits = name_wait_group(settings.worker.group)
    announcing = (_groups([waits], "Read"),)
    watching = (_groups([waits, settings.sink.group], "Describe"),)
    return dict.fromkeys(("api", "audit", "erase", "status"), announcing) | {"worker": watching}


def _list_lease_acls(settings: Settings) -> dict[str, tuple[Acl, ...]]:
    """Return what commands need to take the lease, or to see who has it. A worker takes it to record a raised generation."""
    topic = name_lease_topic(settings)
    reading = (_topics([topic], "Read"), _groups([settings.kafka.id(READER_GROUPS["topics"])], "Describe"))
    fencing = Acl("transactional-id", (name_transactional_id(settings),), ("Write", "Describe"))
    holding = (*reading, _topics([topic], "Create", "Write"), fencing)
    holders = ["init", "erase", *(["worker"] if settings.worker.generation else [])]
    return dict.fromkeys(holders, holding) | dict.fromkeys(("api", "status"), reading)


def _list_division_acls(settings: Settings, catalog: Catalog) -> dict[str, tuple[Acl, ...]]:
    """Return what each service needs for all routed divisions, so that a resize changes no permissions."""
    table_topics = [table.topic for table in catalog.tables.values()]
    tasks = tuple(sorted(topic + TASK_INFIX for topic in table_topics))
    own_shuffles = (view.shuffle_topic for view in catalog.original.views if SHUFFLE in view.topics)
    shuffles = tuple(
        sorted(f"{topic.removesuffix(SHUFFLE_SUFFIX)}." for topic in {catalog.shuffle_topic, *own_shuffles})
    )

    def prefixed(names: tuple[str, ...], *operations: Operation) -> Acl:
        return Acl("topic", names, operations, "prefixed")

    routing = Acl("group", (settings.worker.group + ROUTER_INFIX,), ("Read",), "prefixed")
    observing = (prefixed(tasks + shuffles, "Read", "DescribeConfigs"), replace(routing, operations=("Describe",)))
    return dict.fromkeys(("api", "audit", "status"), observing) | {
        "init": (prefixed(tasks + shuffles, "Create", "Describe", "AlterConfigs"),),
        "gateway": (prefixed(tasks, "Describe"),),
        "import": (prefixed(tasks, "Read"),),
        "worker": (
            prefixed(tasks + shuffles, "Read", "Write", "DescribeConfigs"),
            _topics(table_topics, "Write"),
            prefixed(tasks, "Delete"),
            routing,
        ),
        "sink": (prefixed(tasks + shuffles, "Describe"),),
        "erase": (*observing, prefixed(tasks, "Write"), routing),
    }


def _list_first_rights(settings: Settings, catalog: Catalog) -> tuple[ServiceRights, ...]:
    """Return the basic permissions of each service, which suffice for division 0. `service_rights` adds the ACLs of features."""
    views = catalog.select_views(settings.worker.pipelines)
    # No server is asked, so any view may still have a shuffle topic of its own.
    plans = catalog.original.plans(settings.worker.pipelines) | catalog.plans(settings.worker.pipelines)
    names = {t.name: t.role for t in catalog.topics_of_all_versions}
    worker, sink, kafka = settings.worker.group, settings.sink.group, settings.kafka
    readers = {name: kafka.id(group) for name, group in READER_GROUPS.items()}
    checkpoints = kafka.topic(f"{worker}.checkpoints")
    segments = [f"{checkpoints}.segments"] if catalog.tables else []
    deployment = kafka.topic(deployment_topic(worker))
    checkpoint_readers = kafka.id(f"{checkpoints}-reader")
    erased, handled = kafka.topic(ERASED_TOPIC), kafka.topic(HANDLED_DEAD_LETTERS_TOPIC)
    events = [t for t, role in names.items() if role == "events"]
    # Workers also read these, to save their rows in the storage. An erasure deletes the frozen rows in them.
    results = [view.result_topic for view in views]
    result_tables = [view.name for view in views]
    alerts = [t for t, role in names.items() if role == "alerts"]
    written = [*results, *alerts]
    worker_output = [*written, *(plan.dead_letter_topic for plan in plans.values())]
    # Views are refreshed at marks in all that they read, and repartition through a shuffle topic.
    worker_output += [topic for topic, plan in plans.items() if plan.views]
    specs = topic_specs(catalog, kafka, worker)
    provisioned = [*names, *(spec.name for spec in specs)]
    # The operator trims changing tables: workers cannot wait for a consumer group that they may not see.
    trimmed_topics = [step.table.topic for plan in plans.values() for step in plan.tables if not step.table.primary_key]
    letter_topics = [topic for plan in plans.values() for topic in plan.kept_dead_letter_topics]
    trimming = (_topics([*trimmed_topics, *letter_topics], "Delete"), _topics([*letter_topics, handled], "Read"))
    retained_topics = [spec.name for spec in specs if spec.required_retention]
    copied = catalog.external_topics(settings.worker.pipelines)
    sources, copiers = [t.source.topic for t in copied if t.source], [copier_id(kafka, t.name) for t in copied]
    positions = [position_topic(topic.name) for topic in copied]
    copier_progress = (_topics(sources, "Describe"), _groups(copiers, "Describe"))
    observed = (
        _topics(provisioned, "Read", "DescribeConfigs"),
        _topics(sources, "Describe"),
        _groups([worker, sink, settings.alerts.group, *readers.values(), checkpoint_readers, *copiers], "Describe"),
    )
    # An erasure marks the stored tables, and follows workers and sinks until they have published the consequences.
    table_topics = [table.topic for table in catalog.tables.values()]
    # Then it deletes the files that workers have replaced.
    view_erasure = (
        (_topics([*table_topics, *results, checkpoints, *segments], "Write"), *observed) if catalog.tables else ()
    )
    # To tell new views from existing ones, and to find the partitions that a lost topic had.
    state_readers = (
        _topics([checkpoints, deployment], "Read"),
        _groups([worker, checkpoint_readers, readers["topics"]], "Describe"),
    )
    tables = [*result_tables, CATALOGUE, *(["alerts"] if alerts else [])]
    return (
        ServiceRights(
            "init",
            (
                _topics(provisioned, "Create", "Describe", "DescribeConfigs"),
                _topics(provisioned, "AlterConfigs"),
                *(state_readers if catalog.tables else ()),
                _topics(sources, "Describe"),
            ),
            tuple(CqlGrant(p) for p in ("CREATE", "ALTER", "SELECT", "MODIFY")),
        ),
        ServiceRights(
            "gateway",
            (
                _topics(events, "Write"),
                _topics((f"{t}.dead-letter" for t in events), "Write"),
                # To learn which events have expired.
                *([_groups([worker], "Describe")] if catalog.tables else []),
            ),
        ),
        ServiceRights(
            "import",
            (
                _topics(events, "Read", "Write"),
                _topics([checkpoints, deployment], "Read"),
                _groups([checkpoint_readers, readers["topics"]], "Describe"),
            ),
        ),
        ServiceRights(
            "feed",
            (
                _topics([kafka.topic(POSTS)], "Write"),
                _topics(map(kafka.topic, FEED_TOPICS), "Create", "DescribeConfigs", "Read", "Write"),
                _groups([readers["topics"]], "Describe"),
            ),
        ),
        ServiceRights(
            "worker",
            (
                _topics([*plans, *results], "Read"),
                _topics(worker_output, "Write"),
                *(copier_progress if any(view.has_clock for view in catalog.views) and copied else ()),
                *([_topics(retained_topics, "DescribeConfigs")] if retained_topics else []),
                *(trimming if letter_topics else ()),
                _topics([checkpoints, *segments, deployment], "Read", "Write"),
                _groups([worker], "Read"),
                _groups([checkpoint_readers, readers["topics"]], "Describe"),
                _topics([erased], "Read"),
            ),
            (CqlGrant("SELECT", SINK_PROGRESS_TABLE),),
        ),
        ServiceRights("copier", tuple(acl for topic in copied for acl in _copier_acls(topic, kafka))),
        ServiceRights(
            "sink",
            (
                _topics([*written, erased, deployment], "Read"),
                _groups([readers["topics"]], "Describe"),
                _topics((f"{t}.dead-letter" for t in written), "Write"),
                _groups([sink], "Read"),
                _topics([*plans, checkpoints], "Describe"),
            ),
            (
                *(CqlGrant("MODIFY", t) for t in (*tables, SINK_PROGRESS_TABLE)),
                # To notice lost rows.
                *(CqlGrant("SELECT", t) for t in (*result_tables, SINK_PROGRESS_TABLE)),
            ),
        ),
        ServiceRights("api", observed, (CqlGrant("SELECT"),)),
        ServiceRights(
            "notifier",
            (
                _topics(alerts, "Read"),
                _topics((f"{t}.dead-letter" for t in alerts), "Write"),
                _groups([settings.alerts.group], "Read"),
            ),
        ),
        ServiceRights("archive", (_topics([*names, erased], "Read"), _groups([readers["topics"]], "Describe"))),
        ServiceRights(
            "dead-letters",
            (
                _topics(names, "Read", "Write", "DescribeConfigs"),
                _topics([handled], "Read", "Write", "DescribeConfigs"),
                # For `discard --bad-range`.
                _topics([erased], "Read", "Write"),
                *((_topics(sources, "Describe"), _topics(positions, "Read")) if copied else ()),
                _groups([readers["topics"]], "Describe"),
                Acl("transactional-id", (kafka.id(DEAD_LETTERS_TRANSACTION),), ("Write", "Describe")),
            ),
        ),
        ServiceRights(
            "erase",
            (
                _topics([*names, kafka.topic(DELETIONS)], "Read", "DescribeConfigs"),
                _topics([erased], "Read", "Write"),
                *view_erasure,
                _topics(sources, "Describe"),
                _topics([deployment], "Read"),
                _groups([readers["topics"]], "Describe"),
            ),
            (CqlGrant("SELECT"), CqlGrant("MODIFY")),
        ),
        ServiceRights("audit", (*observed, _topics(sources, "Read", "DescribeConfigs")), (CqlGrant("SELECT"),)),
        ServiceRights("status", observed, (CqlGrant("SELECT"),)),
    )


def _copier_acls(topic: Topic, kafka: KafkaSettings) -> tuple[Acl, ...]:
    assert topic.source is not None
    return (
        _topics([topic.source.topic], "Read"),
        _topics([topic.name, letter_topic(topic.name)], "Write"),
        _topics([position_topic(topic.name)], "Read", "Write"),
        _topics([kafka.topic(ERASED_TOPIC)], "Read"),
        _groups([kafka.id(READER_GROUPS["topics"])], "Describe"),
        _groups([copier_id(kafka, topic.name)], "Read"),
        Acl("transactional-id", (copier_id(kafka, topic.name),), ("Write", "Describe")),
    )


def _topics(names: Iterable[str], *operations: Operation) -> Acl:
    return Acl("topic", tuple(sorted(set(names))), operations)


def _groups(names: Iterable[str], *operations: Operation) -> Acl:
    return Acl("group", tuple(sorted(set(names))), operations)


def commands(rights: ServiceRights, role: str, brokers: str, keyspace: str) -> Iterator[str]:
    """Yield the commands of kafka-acls, and the CQL statements, that give a role its permissions."""
    for acl in rights.acls:
        if acl.names:
            named = " ".join(f"--{acl.resource} {n}" for n in acl.names)
            allowed = " ".join(f"--operation {o}" for o in acl.operations)
            named += " --resource-pattern-type prefixed" if acl.pattern == "prefixed" else ""
            yield f"kafka-acls --bootstrap-server {brokers} --add --allow-principal User:{role} {allowed} {named}"
    for grant in rights.grants:
        yield f"{_statement(grant, role, keyspace)};"


def _statement(grant: CqlGrant, role: str, keyspace: str) -> str:
    on = f"KEYSPACE {keyspace}" if grant.table is None else f"TABLE {keyspace}.{protect_name(grant.table)}"
    return f"GRANT {grant.permission} ON {on} TO {quote_name(role)}"


def list_bindings(role: str, rights: ServiceRights) -> list[AclBinding]:
    """Return the ACLs that give a role its permissions in Kafka, one for each resource and operation."""
    return [
        AclBinding(
            _KINDS[acl.resource],
            name,
            ResourcePatternType[acl.pattern.upper()],
            f"User:{role}",
            "*",
            _OPERATIONS[operation],
            AclPermissionType.ALLOW,
        )
        for acl in rights.acls
        for name in acl.names
        for operation in acl.operations
    ]


def create_acls(admin: AdminClient, rights: Sequence[tuple[str, ServiceRights]]) -> int:
    """Create the ACLs of some roles; return their number. Existing ones stay as they are.

    Raises:
        ProvisioningError: Kafka has no authorizer, or the user may not change ACLs.
    """
    bindings = {binding for role, needed in rights for binding in list_bindings(role, needed)}
    try:
        for future in admin.create_acls(list(bindings), request_timeout=TIMEOUT_SECONDS).values():
            future.result(TIMEOUT_SECONDS + 5)
    except (KafkaException, TimeoutError) as e:
        reason = e.args[0].str() if isinstance(e, KafkaException) else "no answer in time"
        raise ProvisioningError(
            f"cannot create Kafka's ACLs: {reason}",
            hint="this needs a user with Alter on the cluster, and brokers with an authorizer",
        ) from None
    return len(bindings)


def grant_permissions(settings: Settings, session: CqlSession, rights: Sequence[tuple[str, ServiceRights]]) -> int:
    """Grant Cassandra's permissions to some roles; return their number. Missing roles are created without login.

    The table of a view that is not applied yet does not exist. Its grants are recorded, and `fluvial apply` makes them.

    Raises:
        ProvisioningError: Cassandra has no authorizer, or the user may not change roles.
    """
    keyspace = settings.cassandra.keyspace
    granted = 0
    postponed: dict[str, dict[str, list[str]]] = {}
    try:
        definitions = TableDefinitions(session, keyspace)
        for role, r in rights:
            if r.grants:
                session.execute(f"CREATE ROLE IF NOT EXISTS {quote_name(role)}", timeout=DDL_SECONDS)
            for grant in r.grants:
                if grant.table is None or definitions.find(grant.table):
                    session.execute(_statement(grant, role, keyspace), timeout=DDL_SECONDS)
                else:
                    postponed.setdefault(grant.table, {}).setdefault(grant.permission, []).append(role)
                granted += 1
    except DRIVER_ERRORS as e:
        raise ProvisioningError(
            f"cannot grant Cassandra's permissions: {e}",
            hint="this needs a role that may create and authorize roles, and CassandraAuthorizer",
        ) from None
    add_pending_grants(settings, postponed)
    return granted
