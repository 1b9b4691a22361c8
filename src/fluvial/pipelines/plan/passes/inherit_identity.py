"""Decide by which fields a pipeline recognises a repeated event. Joined events have the identity of the left one.

Input:  Pipeline(Topic(…, key="meter", identity="sequence"), key="site", …)
Output: identity=("sequence",), identity_scope=("meter",)
"""

from dataclasses import replace

from fluvial.pipelines.declare.joins import Join
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft, names_its_event
from fluvial.stream_apps.declare.defaults import is_default
from fluvial.stream_apps.declare.topics import Topic


def inherit_identity(_graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Give a pipeline of events the identity of its topic, unless it declares its own."""
    if not isinstance(draft.source, Topic):
        return
    declared = draft.declared
    pipeline = draft.pipeline
    # Declarations of one topic may differ in their identities, so the pipeline's own one counts.
    origin = declared.origin.left if isinstance(declared.origin, Join) else declared.origin
    topic = origin if isinstance(origin, Topic) else draft.source
    if is_default(declared.identity) and not names_its_event(declared):
        has_time = topic.identity_has_time if is_default(declared.identity_has_time) else declared.identity_has_time
        pipeline = replace(pipeline, identity=topic.identity_choices, identity_has_time=has_time)
        scope = topic.identity_scope
    else:
        # Two devices can send the same sequence number at the same time.
        scope = topic.identity_scope if declared.identity_has_time else ()
    if pipeline.identity and not (draft.is_in_place and names_its_event(declared)):
        scope = tuple(name for name in scope if name not in (*pipeline.key, *pipeline.identity))
        pipeline = replace(pipeline, identity_scope=scope)
    draft.pipeline = pipeline
