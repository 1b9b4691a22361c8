"""Put each pipeline after the one whose rows it reads, because it needs their schema.

Input:  graph.declared == {"fluvial.days": Pipeline(HOURS, …), "fluvial.hours": HOURS}
Output: graph.order == ["fluvial.hours", "fluvial.days"]
"""

from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.plan.drafts import PipelineGraphDraft


def order_pipelines(graph: PipelineGraphDraft) -> None:
    """Fill ``order``. Cycles and copies of copies are refused."""
    for result_topic in graph.declared:
        _visit(graph, result_topic, readers=())


def _visit(graph: PipelineGraphDraft, topic: str, readers: tuple[str, ...]) -> None:
    if topic in readers:
        path = " ← ".join([*readers, topic])
        raise SchemaError(f"topic {topic} depends on itself: {path}", hint="correct the declarations")
    if topic in graph.order or topic not in graph.declared:
        return
    pipeline = graph.declared[topic]
    source = graph.find_input(pipeline)
    if source in graph.rekeys:
        raise PipelineError(
            f"{pipeline.source} is rekeyed from {source}, which is rekeyed itself",
            hint=f"copy from {graph.rekeys[source].source}",
        )
    _visit(graph, source, (*readers, topic))
    graph.order.append(topic)
