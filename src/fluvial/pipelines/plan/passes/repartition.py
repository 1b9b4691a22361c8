"""Bring all events of a key into one partition, by copying them to a topic of the pipeline's own.

Lookups are joined in the partition that has the windows. So copies are placed by fields that no version of a lookup can change,
and a backdated version is repaired in that one partition.

Input:  source="readings" with the record key meter, key="site", where=is_valid, table="sites"
Output: source="fluvial.sites.repartition", where=None, and a rekey with key=("site",), whose selection has where=is_valid
"""

from dataclasses import replace

from fluvial.base.formats.avro.fields import RecordSchema, field_kind, field_type, readable_fields
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.previews import preview_interval
from fluvial.pipelines.plan.row_schemas import selected_schema
from fluvial.stream_apps.declare.topics import Topic


def repartition(graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Divide a pipeline into what happens before and after the copying, unless its events are in place."""
    if draft.is_in_place:
        return
    selection = draft.pipeline
    source = draft.source
    origin = source if isinstance(source, Topic) else None
    rekey = PlannedRekey(
        source=selection.source,
        topic=selection.repartition_topic,
        event=f"fluvial.repartition.{selection.name}",
        fields=_copied_fields(selection, graph.schemas[selection.source]) if selection.join else selection.fields,
        key=tuple(name for name in selection.key if name not in selection.fields_after_join),
        selection=selection,
        origin=origin,
        row_key=source.key if isinstance(source, PlannedPipeline) else None,
        preview_ms=preview_interval(selection, source) if isinstance(source, PlannedPipeline) else 0,
    )
    graph.add_rekeyed_topic(rekey)
    # The items of one event are no repetitions of each other.
    items = ("upstream_index",) if selection.explode is not None and selection.identity and origin else ()
    draft.pipeline = replace(
        selection,
        source=rekey.topic,
        event=rekey.event,
        upstream=(rekey,),
        # Functions follow the join, which happens where the windows are.
        where=selection.where if selection.join else None,
        computed=selection.computed if selection.join else (),
        explode=None,
        identity_scope=(*selection.identity_scope, *items),
    )


def _copied_fields(pipeline: PlannedPipeline, event_schema: RecordSchema) -> tuple[str, ...]:
    """Return the fields of its source from which a pipeline computes all others."""
    names = [*pipeline.fields, *(lookup.event_field for lookup in pipeline.join)]
    if pipeline.where is not None or pipeline.computed or pipeline.filters:  # a function may read any single value
        events = selected_schema(pipeline, event_schema)
        kinds = {name: field_kind(field_type(events, name, pipeline.name)) for name in readable_fields(events)}
        names += [name for name, kind in kinds.items() if kind not in ("list", "other")]
    added = {*pipeline.fields_after_join, *pipeline.filters}
    return tuple(name for name in dict.fromkeys(names) if name not in added)
