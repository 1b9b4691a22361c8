"""Which pipelines and topics feed a pipeline."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.outlines import PipelineOutline


def select_pipelines[Pipeline: PipelineOutline](
    pipelines: Sequence[Pipeline], names: str, views: Collection[str] = ()
) -> tuple[Pipeline, ...]:
    """Return the named pipelines (comma separated; empty: all) and those that feed them. ``views`` may be named too.

    Raises:
        PipelineError: a name is unknown; the hint lists the known ones.
    """
    by_name = {p.name: p for p in pipelines}
    requested = [name.strip() for name in names.split(",") if name.strip()] or list(by_name)
    if unknown := [name for name in requested if name not in by_name and name not in views]:
        raise PipelineError(
            f"unknown pipeline {unknown[0]!r}", hint=f"declared pipelines: {', '.join(sorted([*by_name, *views]))}"
        )
    selected = {
        pipeline.name for name in requested if name in by_name for pipeline in lineage(by_name[name], pipelines)
    }
    return tuple(p for p in pipelines if p.name in selected)


def lineage[Pipeline: PipelineOutline](pipeline: Pipeline, pipelines: Iterable[Pipeline]) -> list[Pipeline]:
    """Return the pipelines through which events reach a pipeline, ending with itself."""
    by_result = {p.result_topic: p for p in pipelines}
    chain = [pipeline]
    while (rekey := chain[0].rekey) is not None and rekey.source in by_result:
        chain.insert(0, by_result[rekey.source])
    return chain


def event_topic_of(pipeline: PipelineOutline, pipelines: Iterable[PipelineOutline]) -> str:
    """Return the event topic from which a pipeline's input is derived; of a join, the left one."""
    return event_topics_of(pipeline, pipelines)[0]


def event_topics_of(pipeline: PipelineOutline, pipelines: Iterable[PipelineOutline]) -> tuple[str, ...]:
    """Return the event topics from which a pipeline's input is derived: one, or both sides of a join."""
    first = lineage(pipeline, pipelines)[0]
    if first.joined_topics:
        return first.joined_topics
    return (first.source if first.rekey is None else first.rekey.source,)


def upstream_topics(pipeline: PipelineOutline, pipelines: Sequence[PipelineOutline]) -> Iterator[str]:
    """Yield the topics from which the rows of a pipeline are computed, back to the events."""
    yield pipeline.source
    if pipeline.rekey is not None:
        producer = next((other for other in pipelines if other.result_topic == pipeline.rekey.source), None)
        yield pipeline.rekey.source
        yield from pipeline.joined_topics
        yield from upstream_topics(producer, pipelines) if producer else ()
