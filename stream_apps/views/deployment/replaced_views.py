"""The previous version of a changed view, which a worker keeps running until the new one has caught up.

It continues its state and generation under the name ``former:VIEW``. Its plan exists only in workers that ran it before the
change. Nothing depends on it: in any other worker it ends, and its table keeps the rows that it has.

When a worker reloads, the functions here add that version's steps and encoders to those of the new revision. A `StageFactory` has
the plans from which the worker creates the stage of each partition; ``running`` is the one from before the reload.
"""

from dataclasses import dataclass, replace

from fluvial.base.transport.deployment import Rebuild
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import ViewStep
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX
from fluvial.stream_apps.worker.stage_factory import StageFactory


@dataclass(frozen=True)
class ReplacedViewStep(ViewStep):
    """The step of a view as it was before its rebuild. It only runs in partitions that have its state."""

    is_replaced = True

    @property
    def name(self) -> str:
        return REPLACED_VIEW_PREFIX + self.view.name

    def describe(self) -> dict[str, str]:
        return {SELECT_OF + self.name: self.view.digest}


def add_replaced_views(factory: StageFactory, running: StageFactory) -> StageFactory:
    """Return the factory of a new revision, with the running versions of the views that stay live."""
    steps = {step.name: step for plan in running.plans.values() for step in plan.steps if isinstance(step, ViewStep)}
    for name in factory.deployment.live_former_views:
        # A version that is itself still being built has never had the table.
        step = steps.get(REPLACED_VIEW_PREFIX + name if running.deployment.is_held(name) else name)
        if step is not None and (view := _with_current_tables(step.view, factory)) is not None:
            factory = _add_view(factory, running, step.name, view)
    return factory


def add_replaced_encoders(writers: TopicEncoders, running: TopicEncoders, factory: StageFactory) -> TopicEncoders:
    """Add what previous versions need. Their rows have other schemas, so those encoders have the names of the steps."""
    encoders = {
        topic: encoder for topic, encoder in running.encoders.items() if not topic.startswith(REPLACED_VIEW_PREFIX)
    }
    for step in (step for plan in factory.plans.values() for step in plan.steps if isinstance(step, ReplacedViewStep)):
        encoders[step.name] = running.encoders.get(step.name, running.encoders[step.view.result_topic])
    return replace(writers, encoders={**encoders, **writers.encoders})


def _with_current_tables(view: PlannedView, factory: StageFactory) -> PlannedView | None:
    """Return the view with the new declarations of its tables; None if a column that it reads is gone, or has another type."""
    tables = {step.table.name: step.table for plan in factory.plans.values() for step in plan.tables}
    if not view.tables.keys() <= tables.keys():
        return None
    current = replace(view, tables={name: tables[name] for name in view.tables})
    return current if (current.digest, current.topics) == (view.digest, view.topics) else None


def _add_view(factory: StageFactory, running: StageFactory, running_name: str, view: PlannedView) -> StageFactory:
    name = REPLACED_VIEW_PREFIX + view.name
    topics = view.topics.values()
    plans = dict(factory.plans)
    for place, topic in view.topics.items():
        plan = plans.get(topic, replace(running.plans[topic], steps=()))
        plans[topic] = replace(plan, steps=(*plan.steps, ReplacedViewStep(view, place)))
    rebuild = replace(running.deployment.rebuilds.get(running_name, Rebuild(view.digest, 0)), status="done")
    return replace(
        factory,
        plans=plans,
        decoders={topic: running.decoders[topic] for topic in topics} | dict(factory.decoders),
        partitions={topic: running.partitions[topic] for topic in topics} | dict(factory.partitions),
        deployment=replace(factory.deployment, rebuilds={**factory.deployment.rebuilds, name: rebuild}),
        skipped_by_views={**factory.skipped_by_views, name: running.skipped_by_views.get(running_name, {})},
    )
