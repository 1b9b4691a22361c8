"""What workers do with each topic, for some of the pipelines of a `fluvial.plan.graph.Catalog`."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from fluvial.declare.alert_rules import AlertRule
from fluvial.declare.topics import DEAD_LETTER_SUFFIX, LATE_SUFFIX, Topic
from fluvial.errors import PipelineError
from fluvial.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.plan.steps import AlertStep, CopyEventsStep, CopyRowsStep, JoinInputStep, JoinStep, Step, WindowStep


@dataclass(frozen=True, slots=True)
class TopicPlan:
    """How the records of one source topic are processed.

    Attributes:
        topic: its full name.
        event_time: the field with the time of its events.
        pipelines: those that aggregate its events.
        rekeys: copy its events.
        forwards: copy the final rows of its pipelines, by pipeline name.
        upstream: the topic whose partitions write to it, if it is rekeyed; of the two sides of a join, the left one.
        alerts: the rules on its pipelines, by pipeline name.
        join: the pipeline for which its records are joined, if it has both sides of a join.
        joined_by: read the copies of its events, as one side of a join.
    """

    topic: str
    event_time: str
    pipelines: tuple[PlannedPipeline, ...]
    rekeys: tuple[PlannedRekey, ...]
    forwards: Mapping[str, tuple[PlannedRekey, ...]]
    upstream: str | None
    alerts: Mapping[str, tuple[AlertRule, ...]] = field(default_factory=dict)
    join: PlannedPipeline | None = None
    joined_by: tuple[PlannedRekey, ...] = ()

    @property
    def steps(self) -> tuple[Step, ...]:
        """The steps that read its records, in the order in which they run."""
        steps: list[Step] = [CopyEventsStep(rekey) for rekey in self.rekeys if rekey.join is None]
        steps += [JoinInputStep(joining.join_input, joining) for joining in self.joined_by]
        for pipeline in self.pipelines:
            copies = map(CopyRowsStep, self.forwards.get(pipeline.name, ()))
            rules = map(AlertStep, self.alerts.get(pipeline.name, ()))
            steps.append(WindowStep(pipeline, followers=(*copies, *rules)))
        if self.join is not None and self.join.rekey is not None:
            steps.append(JoinStep(self.join.rekey, self.join))
        return tuple(steps)

    @property
    def output_topics(self) -> tuple[str, ...]:
        """The `Step.output_topics` of all its steps."""
        return tuple(topic for head in self.steps for step in (head, *head.followers) for topic in step.output_topics)

    @property
    def upstream_topics(self) -> tuple[str, ...]:
        """All topics whose partitions write to it."""
        if self.join is not None and self.join.stream_join is not None:
            return self.join.stream_join.topics
        return () if self.upstream is None else (self.upstream,)

    def upstream_partitions(self, counts: Mapping[str, int]) -> int:
        """Return how many partitions write to it, from the partition counts of topics."""
        return sum(counts[topic] for topic in self.upstream_topics)

    @property
    def late_topic(self) -> str:
        """The topic of late events."""
        return self.topic + LATE_SUFFIX

    @property
    def dead_letter_topic(self) -> str:
        """The topic of dead letters."""
        return self.topic + DEAD_LETTER_SUFFIX

    @property
    def rekeyed_topics(self) -> tuple[str, ...]:
        """The topics to which its events and rows are copied."""
        copies = [rekey.topic for rekeys in (self.rekeys, *self.forwards.values()) for rekey in rekeys]
        return (*copies, *(rekey.source for rekey in self.joined_by))


def select_pipelines(pipelines: Sequence[PlannedPipeline], names: str) -> tuple[PlannedPipeline, ...]:
    """Return the named pipelines (comma separated; empty: all) and those that feed them.

    Raises:
        PipelineError: a name is unknown; the hint lists the known ones.
    """
    by_name = {p.name: p for p in pipelines}
    requested = [name.strip() for name in names.split(",") if name.strip()] or list(by_name)
    if unknown := [name for name in requested if name not in by_name]:
        raise PipelineError(
            f"unknown pipeline {unknown[0]!r}", hint=f"declared pipelines: {', '.join(sorted(by_name))}"
        )
    selected = {step.name for name in requested for step in lineage(by_name[name], pipelines)}
    return tuple(p for p in pipelines if p.name in selected)


def lineage(pipeline: PlannedPipeline, pipelines: Iterable[PlannedPipeline]) -> list[PlannedPipeline]:
    """Return the pipelines through which events reach a pipeline, ending with itself."""
    by_result = {p.result_topic: p for p in pipelines}
    steps = [pipeline]
    while (rekey := steps[0].rekey) is not None and rekey.source in by_result:
        steps.insert(0, by_result[rekey.source])
    return steps


def event_topic_of(pipeline: PlannedPipeline, pipelines: Iterable[PlannedPipeline]) -> str:
    """Return the event topic from which a pipeline's input is derived; of a join, the left one."""
    return event_topics_of(pipeline, pipelines)[0]


def event_topics_of(pipeline: PlannedPipeline, pipelines: Iterable[PlannedPipeline]) -> tuple[str, ...]:
    """Return the event topics from which a pipeline's input is derived: one, or both sides of a join."""
    first = lineage(pipeline, pipelines)[0]
    if first.stream_join is not None:
        return first.stream_join.topics
    return (first.source if first.rekey is None else first.rekey.source,)


def plan_topics(pipelines: Iterable[PlannedPipeline], alerts: Iterable[AlertRule] = ()) -> dict[str, TopicPlan]:
    """Return the plan of every topic that the pipelines read, by topic; rules on other pipelines are ignored."""
    pipelines, rules = tuple(pipelines), tuple(alerts)
    by_result = {p.result_topic: p for p in pipelines}
    rekeys = {p.rekey.topic: p.rekey for p in pipelines if p.rekey is not None}
    event_times = {
        rekey.source: rekey.origin.event_time if isinstance(rekey.origin, Topic) else "event_time"
        for rekey in rekeys.values()
        if rekey.source not in by_result
    }
    joins = {p.rekey.source: (p, p.rekey.join) for p in pipelines if p.rekey is not None and p.rekey.join is not None}
    event_times |= {side.topic: side.event_time for _, join in joins.values() for side in (join.left, join.right)}
    writers = {topic: rekey.source for topic, rekey in rekeys.items()}
    writers |= {topic: join.left.topic for topic, (_, join) in joins.items()}
    plans = {}
    for topic in dict.fromkeys([*(p.source for p in pipelines), *event_times]):
        readers = tuple(p for p in pipelines if p.source == topic)
        forwards = {p.name: tuple(r for r in rekeys.values() if r.source == p.result_topic) for p in readers}
        rules_by_pipeline = {p.name: tuple(rule for rule in rules if rule.pipeline == p.name) for p in readers}
        upstream = writers.get(topic)
        plans[topic] = TopicPlan(
            topic=topic,
            event_time=readers[0].event_time if readers else event_times[topic],
            pipelines=readers,
            rekeys=tuple(rekey for rekey in rekeys.values() if rekey.source == topic),
            forwards={name: copies for name, copies in forwards.items() if copies},
            upstream=by_result[upstream].source if upstream in by_result else upstream,
            alerts={name: own for name, own in rules_by_pipeline.items() if own},
            join=joins[topic][0] if topic in joins else None,
            joined_by=tuple(rekey for rekey in rekeys.values() if rekey.join and topic in rekey.join.topics),
        )
    return plans
