"""Find the lookups that pipelines join or declarations list.

Input:  Pipeline(…, join=METERS.on("sensor_id"))
Output: graph.lookups == {"meters": METERS}, and graph.schemas has "fluvial.lookup.meters"
"""

from fluvial.errors import PipelineError
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.plan.drafts import PipelineGraphDraft
from fluvial.pipelines.plan.row_schemas import version_schema


def collect_lookups(graph: PipelineGraphDraft) -> None:
    """Fill ``lookups``, and add their schemas. A name must stand for one lookup, and for no pipeline."""
    for lookup in (lookup for pipeline in graph.pipelines for lookup in pipeline.join):
        if _register(graph.lookups, lookup).key_type != lookup.key_type:
            raise PipelineError(
                f"lookup {lookup.name} is joined on a string and on an integer", hint="declare a lookup for each"
            )
    for listed in (lookup for declaration in graph.declarations for lookup in declaration.lookups):
        assert isinstance(listed, Lookup)
        _register(graph.lookups, listed)
    if shared := sorted(graph.lookups.keys() & {pipeline.name for pipeline in graph.pipelines}):
        raise PipelineError(f"a lookup and a pipeline are named {shared[0]}", hint="rename one: both are tables in SQL")
    for lookup in graph.lookups.values():
        graph.schemas[graph.kafka.topic(lookup.topic)] = version_schema(lookup)


def _register(lookups: dict[str, Lookup], lookup: Lookup) -> Lookup:
    first = lookups.setdefault(lookup.name, lookup.on(lookup.key))
    if (first.key, first.fields) != (lookup.key, lookup.fields):
        raise PipelineError(
            f"two different lookups are named {lookup.name}", hint="declare one Lookup, and use it in all pipelines"
        )
    return first
