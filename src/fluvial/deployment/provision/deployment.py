"""Creates missing topics, registry subjects, keyspaces and tables, and verifies existing ones, for `fluvial init` and `apply`.

Each object gets a `Finding`, which says whether it was created, altered or verified, or how it differs from its declaration.
"""

from collections.abc import Collection

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.registry import COMPATIBILITY, Registry, open_registry
from fluvial.deployment.provision import Finding, ProvisioningReport, SettingDifference, compared_finding
from fluvial.deployment.provision.tables import (
    CqlSession,
    TableDefinitions,
    apply_migrations,
    ensure_keyspace,
    ensure_table,
    list_migrations,
)
from fluvial.deployment.provision.topic_settings import find_unsafe_topics, raise_settings
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.errors import SchemaError, TransportError
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog, KafkaTopic


def provision(
    kafka: KafkaSettings,
    registry: RegistrySettings,
    cassandra: CassandraSettings,
    worker_group: str,
    catalog: Catalog,
    settled_topics: Collection[str] = (),
) -> ProvisioningReport:
    """Create everything that the declarations need; report what was created, is correct or differs.

    Repeatable; existing objects are not changed, except that unsafe settings of topics are raised and the comments of tables
    updated. Hold the command lease, because Cassandra does not order concurrent schema changes.

    The declared schemas of ``settled_topics`` are known to have been registered. Their subjects only have to exist.

    Raises:
        ProvisioningError: Kafka is unavailable, or a server rejects a request.
        CassandraError: Cassandra is unavailable or rejects the login.
        SchemaError: the declarations do not match the Avro files, or a schema is incompatible with a registered one.
        RegistryUnavailableError: the registry is unavailable.
    """
    admin = KafkaAdmin.connect(kafka)
    sources = [_source(admin, topic, catalog) for topic in catalog.external_topics()]
    specs = topic_specs(catalog, kafka, worker_group)
    alterations = {finding.name: finding for finding in raise_settings(admin, find_unsafe_topics(admin, specs))}
    findings = [
        alterations.get(finding.name, finding) if finding.state == "verified" else finding
        for finding in ensure_topics(admin.client, specs)
    ]
    findings += sources
    with open_registry(registry) as client:
        subjects = set(client.subjects() if settled_topics else ())
        for topic in catalog.topics:
            if topic.name not in settled_topics or topic.subject not in subjects:
                findings.append(_subject(client, topic))
    with cassandra_errors(), connected(cassandra, "write") as session:
        findings += _tables(session, cassandra, catalog)
    return ProvisioningReport(tuple(findings))


def check_new_sources(catalog: Catalog) -> None:
    """Refuse external tables that no copier would run. `provision` does not, so that any backup can be restored.

    Raises:
        PipelineError: a copier could not run one of the external tables.
    """
    for topic in catalog.external_topics():
        from fluvial.producers.external.upserts import require_followable_items  # slow to import

        require_followable_items(topic, catalog.schema_of(topic.name))


def _source(admin: KafkaAdmin, topic: Topic, catalog: Catalog) -> Finding:
    """Check the source of a topic. It may be missing: its producer, or the rights to read it, can come later."""
    from fluvial.producers.external.fields import FieldMapping  # slow to import

    assert topic.source is not None
    FieldMapping(topic, catalog.schema_of(topic.name))
    name = topic.source.topic
    try:
        problem = "" if admin.topic_shapes([name]) else "it does not exist"
    except TransportError as e:
        problem = e.message
    notes = (f"{problem}; the copier needs it as the source of {topic.name}",) if problem else ()
    return Finding("topic", name, "verified", notes=notes)


def _subject(registry: Registry, topic: KafkaTopic) -> Finding:
    subject, schema = topic.subject, dict(topic.schema)
    before = registry.compatibility(subject)
    known = registry.registered_id(subject, schema)
    if known is None:
        try:
            registry.register(subject, schema)
        except SchemaError:
            if topic.role not in ("results", "rekeyed") or before is None:
                raise
            difference = SettingDifference("schema", "of an earlier declaration", "with other fields", APPLY_HINT)
            return compared_finding("subject", subject, [difference])
        before = registry.compatibility(subject)
    if before is None:
        registry.set_compatibility(subject)
    elif before != COMPATIBILITY:
        hint = f"set it with PUT /config/{subject}, or keep it and accept that old records may become unreadable"
        return compared_finding("subject", subject, [SettingDifference("compatibility", before, COMPATIBILITY, hint)])
    return Finding("subject", subject, "created" if known is None else "verified")


def provision_keyspace(session: CqlSession, cassandra: CassandraSettings) -> list[Finding]:
    """Create the keyspace and the tables that every deployment has, and let the session use it."""
    findings = [ensure_keyspace(session, cassandra)]
    # The name has been checked by the settings' pattern.
    session.execute(f"USE {cassandra.keyspace}", timeout=60.0)
    return [*findings, *apply_migrations(session, cassandra.keyspace, list_migrations())]


def _tables(session: CqlSession, cassandra: CassandraSettings, catalog: Catalog) -> list[Finding]:
    findings = provision_keyspace(session, cassandra)
    tables = TableDefinitions(session, cassandra.keyspace)
    return findings + [ensure_table(session, tables, result.spec) for result in catalog.select_results()]
