"""Load the lookups that pipelines join, and agree on the positions with which these start (R101).

A new pipeline should join old events with all versions that exist, although their marks are further on in the log. So the first
process that runs it records the current position, and the first record of each pipeline and generation counts for everyone.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.pipelines.lookups.log import LookupLog
from fluvial.pipelines.operators.lookup.enrichment import Lookups
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.topics import starts_topic


def load_lookups(kafka: KafkaSettings, schemas: SchemaSource, pipelines: Sequence[PlannedPipeline]) -> Lookups:
    """Return all versions of the lookups that some pipelines join. Blocking.

    Raises:
        ProvisioningError, TransportError: a topic is missing, or a server does not answer.
    """
    declared = {lookup.name: lookup for pipeline in pipelines for lookup in pipeline.join}
    logs = {name: LookupLog(kafka, lookup, schemas) for name, lookup in declared.items()}
    tables = {name: log.new_table() for name, log in logs.items()}
    return Lookups(tables, read_new=lambda table: logs[table.lookup.name].extend(table))


def load_started_lookups(
    settings: Settings, schemas: SchemaSource, pipelines: Sequence[PlannedPipeline], deployment: DeploymentRecord
) -> Lookups:
    """Return `load_lookups` with the start of each pipeline, which is recorded if it has none. Raises the same errors."""
    lookups = load_lookups(settings.kafka, schemas, pipelines)
    if not lookups.tables:
        return lookups
    name = settings.kafka.topic(starts_topic(settings.worker.group))
    partition_counts(settings.kafka, {name})  # fails if it is missing
    topic = ControlTopic[int](settings.kafka, name, lambda position: b"%d" % position, int, is_required=True)
    joins = {
        f"{pipeline.name}|{deployment.generation(pipeline.name)}|{table.lookup.name}|{table.log_id}": (pipeline, table)
        for pipeline in pipelines
        for table in lookups.tables_of(pipeline)
    }
    recorded = _read_starts(topic)
    if missing := {key: table.end for key, (_, table) in joins.items() if key not in recorded}:
        topic.write(missing)
        recorded = _read_starts(topic)
    for table in lookups.tables.values():  # another process may just have recorded a later position
        lookups.read_new(table)
    starts = {(pipeline.name, table.lookup.name): recorded[key] for key, (pipeline, table) in joins.items()}
    return replace(lookups, starts=starts)


def _read_starts(topic: ControlTopic[int]) -> Mapping[str, int]:
    """Return the first value of each key."""
    return dict(reversed(list(topic.read_all())))
