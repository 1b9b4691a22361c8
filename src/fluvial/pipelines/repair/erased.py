"""The erased records that a recomputation of a pipeline ignores."""

from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.erased import ErasedOffsets, read_erased
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def erased_for(settings: Settings, catalog: Catalog, pipeline: PlannedPipeline) -> ErasedOffsets:
    """Return the records to ignore. Totals of many ids keep erased events until their generation is raised. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    is_by_id = _record_key_field(catalog, pipeline.source) in pipeline.key
    erased = read_erased(settings.kafka, [pipeline.source])
    if is_by_id or not erased:
        return erased
    return read_erased(
        settings.kafka, [pipeline.source], below_generation=read_deployment(settings).generation(pipeline.name)
    )


def _record_key_field(catalog: Catalog, topic: str) -> str | None:
    """Return the field that is the record key of a declared event topic; None if there is no such field."""
    declared = catalog.event_topics.get(catalog.kafka.topic(topic))
    return declared.key if declared else None
