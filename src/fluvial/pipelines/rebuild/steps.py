"""The steps that can be rebuilt, pipelines and declared rekeyed topics, and how they depend on each other."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.steps import reader_of
from fluvial.stream_apps.plan.lineage import lineage


@dataclass(frozen=True, slots=True)
class RebuildUnit:
    """A pipeline, or a declared rekeyed topic.

    Attributes:
        name: of the pipeline or topic.
        declared: its declaration.
        upstream: the names of the steps through which events reach it, the nearest one last.
        input_topic: what workers read for it; for a step that reads rows, the source of their pipeline; for a
            join, its left topic.
        right_topic: the other topic of a join.
    """

    name: str
    declared: PlannedPipeline | PlannedRekey
    upstream: tuple[str, ...]
    input_topic: str
    right_topic: str = ""

    @property
    def input_topics(self) -> tuple[str, ...]:
        """All topics that workers read for it."""
        return (self.input_topic, self.right_topic) if self.right_topic else (self.input_topic,)

    def list_operators(self) -> list[tuple[str, str]]:
        """Return the names of its operators, each with the topic that it reads."""
        declared = self.declared
        if not isinstance(declared, PlannedPipeline):
            return [(f"rekey:{self.name}", self.input_topic)]
        topics = declared.copy_topics
        copying = [(f"rekey:{topics[0]}", topic) for topic in self.input_topics] if topics else []
        joining = [(f"rekey:{topics[1]}", topics[0])] if declared.stream_join else []
        return [*copying, *joining, (self.name, declared.source)]


def plan_steps(pipelines: Sequence[PlannedPipeline]) -> dict[str, RebuildUnit]:
    """Return the steps of some pipelines by name, each after those that it reads."""
    declared: dict[str, PlannedPipeline | PlannedRekey] = {
        p.rekey.topic: p.rekey for p in pipelines if p.rekey is not None
    }
    declared |= {p.name: p for p in pipelines}
    sources = {p.result_topic: p.source for p in pipelines}
    steps: dict[str, RebuildUnit] = {}
    for pipeline in pipelines:
        names = _steps_of(pipeline, pipelines)
        for place, name in enumerate(names):
            step = declared[name]
            topic = (
                step.rekey.source
                if isinstance(step, PlannedPipeline) and step.rekey and step.is_repartitioned
                else step.source
            )
            join = step.stream_join if isinstance(step, PlannedPipeline) else None
            inputs = join.topics if join else (sources.get(topic, topic),)
            steps.setdefault(name, RebuildUnit(name, step, tuple(names[:place]), *inputs))
    return steps


def with_dependents(
    steps: Mapping[str, RebuildUnit], reasons: Mapping[str, Sequence[str]], same_rows: Collection[str] = ()
) -> dict[str, list[str]]:
    """Return the reasons for rebuilding each step, including that it reads a rebuilt one.

    The rebuilds of ``same_rows`` compute the columns of the old rows again, at the same offsets. A pipeline that reads them
    can continue, because it recognises repeated copies (R47).
    """
    extended: dict[str, list[str]] = {}
    repeating = set()
    for step in steps.values():
        is_repartitioned = isinstance(step.declared, PlannedPipeline) and step.declared.is_repartitioned
        rebuilt = [name for name in step.upstream[-1:] if name in extended]
        inherited = [f"it reads {name}" for name in rebuilt if not (name in repeating and is_repartitioned)]
        if own := [*reasons.get(step.name, ()), *inherited]:
            extended[step.name] = own
        # A repartition topic is created again, with other offsets.
        if step.name in same_rows and not inherited and not is_repartitioned:
            repeating.add(step.name)
    return extended


def writer_of(pipeline: PlannedPipeline) -> str:
    """Return the declared rekeyed topic that a pipeline reads, or else its own name."""
    return pipeline.name if pipeline.rekey is None else reader_of(pipeline.rekey)


def _steps_of(pipeline: PlannedPipeline, pipelines: Sequence[PlannedPipeline]) -> list[str]:
    """Return the pipelines and declared rekeyed topics through which events reach a pipeline, ending with itself."""
    names = [name for step in lineage(pipeline, pipelines) for name in (writer_of(step), step.name)]
    return list(dict.fromkeys(names))
