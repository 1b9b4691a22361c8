"""Finds the declared topics, schemas and tables that the servers lack. All functions block."""

from collections.abc import Iterator

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.counts import join_names, name_all
from fluvial.base.transport.admin import KafkaAdmin, MissingTopicError, partitions_of
from fluvial.base.transport.deployment import APPLY_HINT, deployment_topic
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.server_status import table_sizes
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS
from fluvial.deployment.provision.topics import topic_specs
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.plan.graph import Catalog


def check_topics(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return a problem for missing topics, and for each missing source of an external table."""
    admin = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS)
    existing = admin.metadata().topics
    specs = topic_specs(catalog, settings.kafka, settings.worker.group)
    if missing := [spec.name for spec in specs if spec.name not in existing]:
        more = f" ({len(missing) - 1} more like it)" if len(missing) > 1 else ""
        reason = admin.explain_missing(missing[0])
        is_deployed = settings.kafka.topic(deployment_topic(settings.worker.group)) in existing
        remedy = APPLY_HINT if is_deployed and isinstance(reason, MissingTopicError) else reason.hint
        yield Problem(reason.message + more, remedy, "services cannot read or write it", "topics", "error")
    for copy in catalog.external_topics(settings.worker.pipelines):
        if copy.source and copy.source.topic not in existing:
            what = f"{admin.explain_missing(copy.source.topic).message}, which is the source of {copy.name}"
            yield Problem(what, "correct the name, or start its producer", "no copier can run", "topics")


def find_lost_registry(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return a problem if records of this deployment refer to schemas that the registry does not have."""
    with open_registry(settings.registry, timeout_seconds=TIMEOUT_SECONDS, retries=0) as registry:
        subjects = set(registry.subjects())
    unknown = [topic for topic in catalog.topics if topic.subject not in subjects]
    # Other producers may have written events before the first `fluvial init`.
    witnesses = [topic.name for topic in unknown if topic.role == "results"]
    if len(unknown) == len(catalog.topics) and not subjects:
        witnesses.append(settings.kafka.topic(checkpoint_topic(settings.worker.group)))
    admin = KafkaAdmin.connect(settings.kafka, TIMEOUT_SECONDS)
    if not witnesses or not any(admin.end_offsets(partitions_of(admin.find_partition_counts(witnesses))).values()):
        return
    restore = "run `fluvial storage restore`" if settings.storage.url else "restore it from its own backup"
    yield Problem(
        f"the registry lacks the schemas of {join_names([topic.name for topic in unknown])}",
        f"check registry.url. If the registry is lost, register nothing, stop the services, and {restore}",
        "their records cannot be read, and new schemas would get their ids",
        "registry",
        "error",
    )


def check_schemas(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Yield a problem if some declared schemas are not registered."""
    with open_registry(settings.registry, timeout_seconds=TIMEOUT_SECONDS, retries=0) as registry:
        missing = [t.subject for t in catalog.topics if registry.registered_id(t.subject, dict(t.schema)) is None]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        remedy = "`fluvial init`, or `fluvial apply` if a declaration has changed"
        what = f"{missing[0]}{more} not registered as declared"
        yield Problem(what, remedy, "workers and sinks do not start", "registry", "error")


def check_tables(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Yield a problem if Cassandra lacks tables that sinks write."""
    keyspace = settings.cassandra.keyspace
    with connected(settings.cassandra, "read") as session:
        existing = table_sizes(session, keyspace)
    written = [view.name for view in catalog.views]
    written += ["alerts"] if catalog.alert_sources else []
    if missing := [name for name in written if name not in existing]:
        what = f"keyspace {keyspace} lacks the {name_all('table', missing)}"
        yield Problem(what, APPLY_HINT, "their rows cannot be written or read", "tables", "error")
