"""Derives the Kafka topics that a deployment needs, creates or deletes topics, and compares existing ones with their declaration.

Besides the declared topics, a worker group has internal ones for its checkpoints, for segments, and for its deployment record. A
routed division adds task topics. A topic's "role" is its purpose, such as "events", "results" or "dead-letter".
"""

import time
from collections.abc import Iterable, Mapping, Sequence, Set
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient, ClusterMetadata, ConfigResource, NewTopic

from fluvial.base.formats.division import MAX_PACK_BYTES, Division
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.admin import RIGHTS_HINT
from fluvial.base.transport.dead_letters import WRAPPED_BYTES
from fluvial.base.transport.deployment import deployment_topic
from fluvial.base.transport.erased import ERASED_TOPIC
from fluvial.base.transport.fencing import CURRENT_LEASE, require_lease
from fluvial.deployment.provision import Finding, SettingDifference, compared_finding
from fluvial.deployment.provision.replication import (
    MAX_DEFAULT_REPLICAS,
    MIN_INSYNC,
    choose_min_insync,
    choose_replicas,
    list_brokers,
)
from fluvial.errors import ProvisioningError, SettingsError
from fluvial.producers.convert.privacy import DELETIONS
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.copy_names import position_topic
from fluvial.stream_apps.plan.graph import Catalog, Role

TIMEOUT_SECONDS = 30.0
SIDE_TOPIC_HOURS = 30 * 24
EVENT_BYTES = 1 << 20
CHECKPOINT_BYTES = 8 << 20
# Kafka's limit for one request.
MAX_NEW_PARTITIONS = 10_000
TOMBSTONE_RETENTION = "delete.retention.ms"
SIZE_RETENTION = "retention.bytes"
# These settings make recoveries quicker and remove old checkpoints sooner. Managed services such as Confluent Cloud reject some
# of them.
OPTIONAL = frozenset({"min.cleanable.dirty.ratio", "segment.bytes", TOMBSTONE_RETENTION, "max.compaction.lag.ms"})
UNSET = "unset"
_REJECTED = (KafkaError.INVALID_CONFIG, KafkaError.POLICY_VIOLATION)
# Which dead letters were handled, and how: one small record each, kept as long as the dead letters may be.
HANDLED_DEAD_LETTERS_TOPIC = "fluvial.dead-letters.handled"


@dataclass(frozen=True, slots=True)
class RequiredRetention:
    """Settings that a topic must have, even if it already exists (``config``), and what happens without them (``risk``)."""

    config: Mapping[str, str]
    risk: str


# Kafka must not delete records of these topics; workers delete what is no longer needed (`fluvial.deployment.trimming`).
# Compaction would keep the last record of a key instead of its greatest version, and would remove the marks of views.
_UNLIMITED = {"cleanup.policy": "delete", "retention.ms": "-1", SIZE_RETENTION: "-1"}
KEEP_RECORDS = RequiredRetention(_UNLIMITED, "Kafka also deletes records that no worker has stored")
KEEP_RECORDS_AND_TIMES = RequiredRetention(
    {**_UNLIMITED, "message.timestamp.type": "LogAppendTime"},
    f"{KEEP_RECORDS.risk}, or producers can choose their arrival_time",
)
KEEP_DEAD_LETTERS = RequiredRetention(_UNLIMITED, "Kafka also deletes open dead letters")
# The key of a segment is never written again, so only its tombstone removes it from a replica.
KEEP_TOMBSTONES = RequiredRetention(
    {TOMBSTONE_RETENTION: str(7 * 24 * HOUR_MS)},
    "a broker that is down for longer keeps deleted segments, including erased rows",
)


@dataclass(frozen=True, slots=True)
class TopicSpec:
    """A declared topic; ``config`` has Kafka's own names and values.

    With ``accepts_any_partitions``, ``partitions`` only applies when it is created. Without a ``replication_factor`` or
    ``min.insync.replicas``, these follow the size of the cluster.
    """

    name: str
    partitions: int
    replication_factor: int | None
    config: Mapping[str, str]
    required_retention: RequiredRetention | None = None
    accepts_any_partitions: bool = False

    def with_retention(self, required: RequiredRetention) -> "TopicSpec":
        """Return the topic's specification with a required retention."""
        return replace(self, config={**self.config, **required.config}, required_retention=required)


def topic_specs(catalog: Catalog, kafka: KafkaSettings, worker_group: str) -> tuple[TopicSpec, ...]:
    """Return the topics of the declarations, and the internal topics of a worker group.

    Raises:
        SettingsError: an entry of ``kafka.topic_partitions`` has no effect.
    """
    specs = [topic_spec(topic.name, kafka, _config(topic.role, kafka)) for topic in catalog.topics]
    # A refresh has a fixed cost for each view and partition, so only further workers gain from further partitions.
    narrow_topics = {name for name in _list_sql_topics(catalog) if kafka.find_chosen_partitions(name) is None}
    specs = [
        replace(spec, partitions=1, accepts_any_partitions=True) if spec.name in narrow_topics else spec
        for spec in specs
    ]
    specs = [_fit_division(spec, catalog) for spec in specs]
    checkpoints = {
        "cleanup.policy": "compact",
        "max.message.bytes": str(CHECKPOINT_BYTES),
        # A recovery reads the whole topic: superseded checkpoints should not stay in it for long.
        "min.cleanable.dirty.ratio": "0.1",
        "segment.bytes": str(64 << 20),
        # Readers need no tombstones: they ignore chunks that no manifest refers to.
        "delete.retention.ms": "60000",
        # Kafka never compacts the newest segment. Without a limit, superseded checkpoints would keep erased ids indefinitely.
        "max.compaction.lag.ms": str(24 * HOUR_MS),
    }
    specs.append(topic_spec(kafka.topic(f"{worker_group}.checkpoints"), kafka, checkpoints))
    checkpoint_spec = specs[-1]
    # A misspelled name must not create a topic with the default, because the number is hard to change later.
    known_topics = (*catalog.topics, *catalog.with_division(Division()).topics_of_all_versions)
    names = [topic.name for topic in known_topics]
    if unused := kafka.unused_overrides([*names, checkpoint_spec.name, kafka.topic(DELETIONS)]):
        raise SettingsError(
            f"kafka.topic_partitions: {unused[0]} applies to no topic",
            hint="correct the name, or move it before the patterns that include it",
        )
    if catalog.tables:
        specs.append(replace(checkpoint_spec, name=f"{checkpoint_spec.name}.segments"))
    retentions = required_retentions(catalog, kafka, worker_group)
    specs = [spec.with_retention(retentions[spec.name]) if spec.name in retentions else spec for spec in specs]
    compacted = (
        topic_spec(kafka.topic(name), kafka, {"cleanup.policy": "compact"})
        for name in (deployment_topic(worker_group), HANDLED_DEAD_LETTERS_TOPIC, ERASED_TOPIC)
    )
    # Each transaction of a copier adds a position, and only the last one counts.
    position = {"cleanup.policy": "compact", "segment.bytes": str(16 << 20), "delete.retention.ms": str(HOUR_MS)}
    positions = (topic_spec(position_topic(topic.name), kafka, position) for topic in catalog.external_topics())
    return (*specs, *(replace(spec, partitions=1) for spec in (*compacted, *positions)))


def _fit_division(spec: TopicSpec, catalog: Catalog) -> TopicSpec:
    """The task topics, shuffle topics and new result topics of a routed division have a partition for each task."""
    if not catalog.division.is_routed:
        return spec
    if spec.name in catalog.routed_tables:
        config = {**spec.config, "max.message.bytes": str(MAX_PACK_BYTES), "message.timestamp.type": "LogAppendTime"}
        return replace(spec, partitions=catalog.division.tasks, config=config)
    if any(spec.name == view.shuffle_topic for view in catalog.views):
        return replace(spec, partitions=catalog.division.tasks, accepts_any_partitions=False)
    if spec.accepts_any_partitions and any(spec.name == view.result_topic for view in catalog.views):
        return replace(spec, partitions=catalog.division.tasks)  # so that as many sinks can share it
    is_only_routed = spec.name in catalog.event_topics and spec.name not in catalog.plans()
    return replace(spec, accepts_any_partitions=True) if is_only_routed else spec


def _list_sql_topics(catalog: Catalog) -> set[str]:
    """Return the topics that declared tables and views bring along, apart from dead letters."""
    declared_names = {table.name for declaration in catalog.declarations for table in declaration.tables}
    topics = {table.topic for table in catalog.tables.values() if table.name in declared_names}
    return topics | {topic for view in catalog.views for topic in (view.shuffle_topic, view.result_topic)}


def required_retentions(catalog: Catalog, kafka: KafkaSettings, worker_group: str) -> dict[str, RequiredRetention]:
    """Return what some topics must keep whatever the settings say, by topic."""
    retentions = dict.fromkeys([*sorted(catalog.table_topics), *catalog.routed_tables], KEEP_RECORDS)
    retentions |= {table.topic: KEEP_RECORDS_AND_TIMES for table in catalog.tables.values() if table.arrival_time}
    for plan in catalog.plans().values():
        retentions |= dict.fromkeys(sorted(plan.kept_dead_letter_topics), KEEP_DEAD_LETTERS)
    if catalog.tables:
        retentions[kafka.topic(f"{worker_group}.checkpoints.segments")] = KEEP_TOMBSTONES
    return retentions


def ensure_topics(admin: AdminClient, specs: Sequence[TopicSpec]) -> list[Finding]:
    """Create missing topics and compare the others, except for their required retention. Nothing is altered.

    Raises:
        ProvisioningError: Kafka is unavailable, or rejects a topic.
    """
    metadata = _read_metadata(admin)
    existing = metadata.topics
    missing = _settle_replicas(admin, metadata, [s for s in specs if s.name not in existing])
    created: dict[str, TopicSpec] = {}
    for request in _requests(missing):
        created |= _create(admin, request)
    raced = {s.name for s in missing} - created.keys()
    compared = [s for s in specs if s.name in existing or s.name in raced]
    if missing:  # callers use the new topics at once
        existing = _existing(admin, {s.name for s in missing})
    configs = _configs(admin, [s.name for s in compared])
    findings = {s.name: _created_finding(s, created[s.name]) for s in missing if s.name in created}
    for s in compared:
        findings[s.name] = _compared(s, existing[s.name], configs[s.name])
    return [findings[s.name] for s in specs]


def create_missing_topics(admin: AdminClient, specs: Sequence[TopicSpec]) -> None:
    """Create the topics that do not exist. Unlike `ensure_topics`, it does not read the settings of the others."""
    existing = _existing(admin, set())
    if missing := [spec for spec in specs if spec.name not in existing]:
        ensure_topics(admin, missing)


def delete_topics(admin: AdminClient, names: Sequence[str]) -> None:
    """Delete some topics, as far as they exist, and wait until the brokers no longer list them.

    Raises:
        ProvisioningError, TransportError: Kafka is unavailable, or refuses it.
    """
    existing = sorted(_existing(admin, set()).keys() & names)
    lease = CURRENT_LEASE.get()
    if existing and not (lease and lease.delete_topics(existing)):
        _delete_by_name(admin, existing)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while existing and (listed := _existing(admin, set()).keys() & existing):
        require_lease()  # the next holder of the lease may have created it again
        if time.monotonic() > deadline:
            raise ProvisioningError(f"topic {min(listed)} is deleted, but still listed", hint="retry in a moment")
        time.sleep(0.05)


def _delete_by_name(admin: AdminClient, names: list[str]) -> None:
    require_lease()
    for name, future in admin.delete_topics(names, operation_timeout=TIMEOUT_SECONDS).items():
        try:
            future.result(timeout=TIMEOUT_SECONDS + 5)
        except (KafkaException, TimeoutError) as e:
            raise ProvisioningError(
                f"cannot delete topic {name}: {_reason(e)}", hint="check the user's permissions and delete.topic.enable"
            ) from e


def topic_spec(name: str, kafka: KafkaSettings, config: Mapping[str, str]) -> TopicSpec:
    """Return a topic with the number of partitions and replicas from the settings."""
    insync = {MIN_INSYNC: str(kafka.min_insync_replicas)} if kafka.min_insync_replicas else {}
    return TopicSpec(name, kafka.partitions_of(name), kafka.replication_factor, {**config, **insync})


def retention_ms(hours: int) -> int:
    """Convert a retention to Kafka's value; negative hours mean unlimited (−1)."""
    return hours * HOUR_MS if hours >= 0 else -1


def choose_retention_hours(kafka: KafkaSettings, role: Role) -> int:
    """Return for how long a kind of topic keeps its records; negative if that is unlimited."""
    is_side_topic = role in ("alerts", "dead-letter") and kafka.retention_hours >= 0
    return max(kafka.retention_hours, SIDE_TOPIC_HOURS) if is_side_topic else kafka.retention_hours


def _config(role: Role, kafka: KafkaSettings) -> dict[str, str]:
    hours = choose_retention_hours(kafka, role)
    config = {
        "cleanup.policy": "delete",
        "retention.ms": str(retention_ms(hours)),
        "max.message.bytes": str(WRAPPED_BYTES if role == "dead-letter" else EVENT_BYTES),
    }
    if role == "events":
        config["message.timestamp.type"] = "LogAppendTime"
    return config


def _read_metadata(admin: AdminClient) -> ClusterMetadata:
    try:
        return admin.list_topics(timeout=TIMEOUT_SECONDS)
    except KafkaException as e:
        raise ProvisioningError(
            f"cannot list Kafka's topics: {_reason(e)}", hint="check that it is running, and the setting kafka.brokers"
        ) from e


def _settle_replicas(admin: AdminClient, metadata: ClusterMetadata, specs: Sequence[TopicSpec]) -> list[TopicSpec]:
    """Return new topics with a replication factor and ``min.insync.replicas``."""
    default = 0
    settled = []
    for spec in specs:
        if spec.replication_factor is None and not default:
            default = _find_default_replicas(admin, metadata, spec.name)
        replicas = spec.replication_factor or max(default, int(spec.config.get(MIN_INSYNC, 1)))
        config = {MIN_INSYNC: str(choose_min_insync(replicas)), **spec.config}
        settled.append(replace(spec, replication_factor=replicas, config=config))
    return settled


def _find_default_replicas(admin: AdminClient, metadata: ClusterMetadata, new_topic: str) -> int:
    """Return the default replication factor, by asking the controller to validate a topic with each higher one.

    A broker that is down is not in the metadata unless it has replicas, but the controller still accepts it for new ones.
    """
    known_replicas = choose_replicas(len(list_brokers(metadata)))
    for replicas in range(MAX_DEFAULT_REPLICAS, known_replicas, -1):
        request = [NewTopic(new_topic, num_partitions=1, replication_factor=replicas)]
        with suppress(KafkaException):
            admin.create_topics(request, validate_only=True, request_timeout=TIMEOUT_SECONDS)[new_topic].result()
            return replicas
    return known_replicas


def _existing(admin: AdminClient, certain: Set[str]) -> Mapping[str, Any]:
    """Return all topics. Wait for the ``certain`` ones, because a broker learns of a new topic after the controller."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        topics: Mapping[str, Any] = _read_metadata(admin).topics
        if not (unheard := certain - topics.keys()):
            return topics
        if time.monotonic() > deadline:
            raise ProvisioningError(
                f"topic {min(unheard)} exists, but the brokers do not list it yet", hint="retry in a moment"
            )
        time.sleep(0.05)


def _requests(specs: Iterable[TopicSpec]) -> list[list[TopicSpec]]:
    """Distribute new topics over requests that Kafka accepts."""
    requests: list[list[TopicSpec]] = []
    partitions = MAX_NEW_PARTITIONS
    for s in specs:
        if partitions + s.partitions > MAX_NEW_PARTITIONS:
            requests.append([])
            partitions = 0
        requests[-1].append(s)
        partitions += s.partitions
    return requests


def _create(admin: AdminClient, specs: Sequence[TopicSpec]) -> dict[str, TopicSpec]:
    """Create topics and return them by name. A topic that another process has created meanwhile is left out.

    If the server rejects the settings of a topic, it is created and returned with fewer.
    """
    new = [
        NewTopic(
            s.name, num_partitions=s.partitions, replication_factor=s.replication_factor or -1, config=dict(s.config)
        )
        for s in specs
    ]
    created: dict[str, TopicSpec] = {}
    again: list[TopicSpec] = []
    by_name = {s.name: s for s in specs}
    require_lease()
    futures: dict[str, Future[Any]] = admin.create_topics(
        new, operation_timeout=TIMEOUT_SECONDS, request_timeout=TIMEOUT_SECONDS
    )
    for name, future in futures.items():
        try:
            future.result(timeout=TIMEOUT_SECONDS + 5)
        except (KafkaException, TimeoutError) as e:
            if isinstance(e, KafkaException) and e.args[0].code() == KafkaError.TOPIC_ALREADY_EXISTS:
                continue
            spec = by_name[name]
            is_rejected = isinstance(e, KafkaException) and e.args[0].code() in _REJECTED
            if is_rejected and (omitted := _settings_to_omit(spec, _reason(e))):
                again.append(replace(spec, config={n: v for n, v in spec.config.items() if n not in omitted}))
                continue
            raise ProvisioningError(
                f"cannot create topic {name}: {_reason(e)}",
                hint="check that all brokers run, kafka.partitions, kafka.replication_factor and the user's permissions",
            ) from e
        created[name] = by_name[name]
    return created | _create(admin, again) if again else created


def _settings_to_omit(spec: TopicSpec, reason: str) -> Set[str]:
    """Return the settings to try without: the ones that the server names, else the optional ones, else `MIN_INSYNC`."""
    optional = {*OPTIONAL, SIZE_RETENTION} & spec.config.keys()
    # MSK Serverless has a fixed value for it. It protects data, so it is the last setting to be omitted.
    insync = {MIN_INSYNC} & spec.config.keys()
    return {name for name in optional | insync if name in reason} or optional or insync


def _created_finding(declared: TopicSpec, created: TopicSpec) -> Finding:
    omitted = sorted(declared.config.keys() - created.config.keys())
    notes = tuple(f"the server rejects {name}={declared.config[name]}; its own value applies" for name in omitted)
    return Finding("topic", declared.name, "created", notes=notes)


def _configs(admin: AdminClient, names: Sequence[str]) -> dict[str, dict[str, str]]:
    if not names:
        return {}
    resources = [ConfigResource(ConfigResource.Type.TOPIC, name) for name in names]
    configs: dict[str, dict[str, str]] = {}
    for resource, future in admin.describe_configs(resources, request_timeout=TIMEOUT_SECONDS).items():
        try:
            entries = future.result(timeout=TIMEOUT_SECONDS + 5)
        except (KafkaException, TimeoutError) as e:
            if isinstance(e, KafkaException) and e.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise ProvisioningError(
                    f"Kafka's user lacks the permission DescribeConfigs for topic {resource.name}", hint=RIGHTS_HINT
                ) from None
            raise ProvisioningError(
                f"cannot read the configuration of topic {resource.name}: {_reason(e)}",
                hint="check Kafka with `fluvial status`",
            ) from e
        configs[resource.name] = {name: str(entry.value) for name, entry in entries.items() if entry.value is not None}
    return configs


def _compared(spec: TopicSpec, actual: Any, config: Mapping[str, str]) -> Finding:
    differences = []
    partitions = len(actual.partitions)
    if partitions != spec.partitions and not spec.accepts_any_partitions:
        hint = (
            f"set kafka.partitions to the existing number, add {spec.name}={partitions} to kafka.topic_partitions, "
            "or publish to a new topic: adding partitions would move keys"
        )
        differences.append(SettingDifference("partitions", str(partitions), str(spec.partitions), hint))
    replicas = min((len(p.replicas) for p in actual.partitions.values()), default=0)
    if spec.replication_factor not in (None, replicas):
        hint = "kafka-reassign-partitions changes the replicas of a topic"
        differences.append(SettingDifference("replication factor", str(replicas), str(spec.replication_factor), hint))
    notes = []
    for name, declared in sorted(spec.config.items()):
        present = config.get(name, UNSET)
        if present == declared or (spec.required_retention and name in spec.required_retention.config):
            continue
        if (name, present) == ("retention.ms", "-1"):  # another worker group may store it as a table
            notes.append(f"{name} is -1, declared {declared}; Kafka itself deletes no records")
        elif name in OPTIONAL or (
            name == MIN_INSYNC and (present == UNSET or int(declared) < int(present) <= replicas)
        ):
            notes.append(
                f"{name} is {present}, declared {declared}; change it with kafka-configs if the server allows it"
            )
        else:
            change = f"--alter --topic {spec.name} --add-config {name}={declared}"
            hint = f"kafka-configs --bootstrap-server … {change}, or change the setting"
            differences.append(SettingDifference(name, present, declared, hint))
    return replace(compared_finding("topic", spec.name, differences), notes=tuple(notes))


def _reason(e: Exception) -> str:
    if isinstance(e, KafkaException):
        return str(e.args[0].str())
    return "no answer in time"
