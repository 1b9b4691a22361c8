"""What workers do with each topic, for some of the tables and views of a `fluvial.stream_apps.plan.graph.Catalog`.

A `TopicPlan` lists the steps that run on each partition of a topic. A step stores one table, or runs the part of one view that
belongs to this topic. A worker builds its stages from these plans.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from fluvial.base.formats.division import remove_division_number
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.stream_apps.plan.copy_names import letter_topic
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep, ViewStep


@dataclass(frozen=True)
class TopicPlan:
    """How the records of one source topic are processed.

    Attributes:
        topic: its full name.
        event_time: the field with the time of its events.
        upstream_topics: the topics whose partitions write to it, if it is a shuffle topic.
        steps: the tables and views that read the topic's records, in the order in which they run.
    """

    topic: str
    event_time: str
    upstream_topics: tuple[str, ...]
    steps: tuple[Step, ...]

    @cached_property
    def views(self) -> tuple[PlannedView, ...]:
        """The views that read it."""
        return tuple(step.view for step in self.steps if isinstance(step, ViewStep))

    @cached_property
    def tables(self) -> tuple[TableStep, ...]:
        """The steps that store its rows."""
        return tuple(step for step in self.steps if isinstance(step, TableStep))

    @cached_property
    def origin_topic(self) -> str:
        """For a task topic, the table's own topic, from which the router copies the records. Otherwise ``topic``."""
        tables = [step.table for step in self.tables] + [table for view in self.views for table in view.tables.values()]
        return next((table.topic for table in tables if table.task_topic == self.topic), self.topic)

    @property
    def is_routed(self) -> bool:
        """Whether it is a task topic, whose records are packs."""
        return self.origin_topic != self.topic

    @property
    def output_topics(self) -> tuple[str, ...]:
        """The result topics and shuffle topics to which the steps publish."""
        return tuple(topic for step in self.steps for topic in step.output_topics)

    @property
    def upstream(self) -> str | None:
        """The first of `upstream_topics`; None for an event topic."""
        return self.upstream_topics[0] if self.upstream_topics else None

    @property
    def dead_letter_topic(self) -> str:
        """The topic that gets the records which cannot be processed."""
        return remove_division_number(self.origin_topic) + DEAD_LETTER_SUFFIX

    @property
    def kept_dead_letter_topics(self) -> set[str]:
        """The dead-letter topics of its tables, of their external sources and of its views.

        Dead letters in these topics do not expire while they are unresolved.
        """
        topics = {self.dead_letter_topic} if self.tables or self.views else set()
        topics.update(letter_topic(step.table.topic) for step in self.tables if step.table.source)
        return topics | {view.result_topic + DEAD_LETTER_SUFFIX for view in self.views}


def plan_topics(tables: Sequence[tuple[SqlTable, str]], views: Sequence[PlannedView]) -> dict[str, TopicPlan]:
    """Return the plan of every topic that some tables and views read, by topic.

    ``tables`` pairs each table with the field of its records that has the event time.
    """
    placed: list[tuple[str, str, Step]] = [(table.task_topic, time, TableStep(table)) for table, time in tables]
    placed += [
        (topic, view.event_times.get(place, "event_time"), ViewStep(view, place))
        for view in views
        for place, topic in view.topics.items()
    ]
    return {
        topic: TopicPlan(
            topic=topic,
            event_time=time,
            upstream_topics=tuple(writer for writer, _, step in placed if topic in step.output_topics),
            steps=tuple(step for own_topic, _, step in placed if own_topic == topic),
        )
        for topic, time in {topic: time for topic, time, _ in placed}.items()
    }
