"""Put the join of two streams in front of the repartition of the pipeline that reads it.

Input:  Pipeline(Join(ORDERS, PAYMENTS, on="order_id", …), key="store", table="paid")
Output: both topics → "fluvial.paid.join" by order_id → "fluvial.paid.repartition" by store
"""

from dataclasses import replace

from fluvial.base.formats.avro.fields import field_kind, field_type
from fluvial.pipelines.declare.joins import Join
from fluvial.pipelines.plan.checks import check_rekey
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.join_schemas import copies_schema, copyable_fields
from fluvial.pipelines.plan.planned import JoinSide, PlannedJoin, PlannedPipeline
from fluvial.stream_apps.declare.topics import RIGHT_PREFIX, Topic


def join_streams(graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Give the pipeline's rekey its join, and the join's topic the schema of the copies of both sides."""
    if not isinstance(draft.declared.origin, Join):
        return
    [rekey] = draft.pipeline.upstream
    assert rekey.selection is not None
    join = _plan_join(graph, draft.declared.origin, rekey.selection)
    rekey = replace(rekey, row_key=(), join=join)
    graph.add_rekeyed_topic(rekey)
    graph.schemas[rekey.source] = copies_schema(join, graph.schemas[rekey.source], draft.pipeline.name)
    check_rekey(rekey.join_input, graph.schemas[rekey.source])
    # The join has already waited for late events, and publishes the others in the order of their times.
    draft.pipeline = replace(draft.pipeline, upstream=(rekey,), lateness_ms=0)


def _plan_join(graph: PipelineGraphDraft, join: Join, selection: PlannedPipeline) -> PlannedJoin:
    # Which fields a function reads is only known when it runs. It cannot read lists.
    has_functions = selection.where is not None or bool(selection.computed or selection.filters)

    def plan_side(side: Topic, on: tuple[str, ...], prefix: str) -> JoinSide:
        topic = graph.kafka.topic(side.name)
        schema = graph.schemas[topic]
        others = [name for name in copyable_fields(schema) if name not in (*on, side.event_time)]
        scalars = [name for name in others if field_kind(field_type(schema, name, join.name)) != "list"]
        read = {*selection.fields, selection.explode, *(prefix + name for name in scalars if has_functions)}
        read |= {lookup.event_field for lookup in selection.join}
        return JoinSide(topic, side.event_time, on, tuple(name for name in others if prefix + name in read))

    return PlannedJoin(
        left=plan_side(join.left, tuple(name for name, _ in join.on), ""),
        right=plan_side(join.right, tuple(name for _, name in join.on), RIGHT_PREFIX),
        within_ms=join.within,
        before_ms=join.before,
        lateness_ms=selection.lateness_ms,
        identity_scope=join.right.identity_scope if join.right.identity else (),
        identity=join.right.identity_choices,
        identity_has_time=join.right.identity_has_time,
    )
