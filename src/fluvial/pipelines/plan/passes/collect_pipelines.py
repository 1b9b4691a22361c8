"""Find all pipelines and rekeyed topics, also those that are only named as a source.

Input:  Declaration(DAYS), where DAYS = Pipeline(HOURS, …)
Output: graph.declared == {"fluvial.days": DAYS, "fluvial.hours": HOURS}
"""

from pathlib import Path

from fluvial.errors import PipelineError
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.plan.drafts import PipelineGraphDraft, pipelines_of, sources_of
from fluvial.pipelines.plan.fingerprints import digest_of


def collect_pipelines(graph: PipelineGraphDraft) -> None:
    """Fill ``declared``, ``directories`` and ``rekeys``. Each topic must have one writer."""
    for declaration in graph.declarations:
        for pipeline in pipelines_of(declaration):
            _add(graph, pipeline, declaration.schema_dir)
    for topic, pipeline in list(graph.declared.items()):
        _add_sources(graph, pipeline, graph.directories[topic])
    for pipeline in graph.declared.values():
        _add_rekeys(graph, pipeline)


def _add(graph: PipelineGraphDraft, pipeline: Pipeline, directory: Path) -> None:
    topic = graph.kafka.topic(pipeline.result_topic)
    if topic != graph.kafka.topic(f"fluvial.{pipeline.name}"):
        raise PipelineError(
            f"pipeline {pipeline.name}: topic_prefix is {pipeline.topic_prefix!r}",
            hint="remove it, and use the setting kafka.topic_prefix",
        )
    if topic in graph.declared:
        raise PipelineError(
            f"two pipelines are named {pipeline.name}", hint="a pipeline's name is its table's: rename one"
        )
    graph.declared[topic] = pipeline
    graph.directories[topic] = directory


def _add_sources(graph: PipelineGraphDraft, pipeline: Pipeline, directory: Path) -> None:
    """Add the pipelines that one reads, unless a declaration lists them."""
    for source in sources_of(pipeline):
        if isinstance(source, Pipeline):
            listed = graph.declared.get(graph.kafka.topic(source.result_topic))
            # A module that is both imported and loaded as a file declares equal pipelines with other function objects.
            if listed is None or (listed != source and digest_of(listed) != digest_of(source)):
                _add(graph, source, directory)
                _add_sources(graph, source, directory)


def _add_rekeys(graph: PipelineGraphDraft, pipeline: Pipeline) -> None:
    """Note a pipeline's ``upstream``, so that every reader of these topics knows who writes them."""
    topics = [graph.kafka.topic(rekey.topic) for rekey in pipeline.upstream]
    if topics and graph.kafka.topic(pipeline.source) not in topics:
        raise PipelineError(
            f"pipeline {pipeline.name} reads {pipeline.source}, but its upstream writes {pipeline.upstream[0].topic}",
            hint="make that topic its source, or remove upstream",
        )
    for topic, rekey in zip(topics, pipeline.upstream, strict=True):
        if graph.rekeys.setdefault(topic, rekey) != rekey:
            raise PipelineError(
                f"two different Rekey declarations write {rekey.topic}", hint="give each a topic of its own"
            )
