"""The pipelines in the plan of a topic."""

from collections.abc import Iterable
from dataclasses import replace

from fluvial.pipelines.declare.alert_rules import AlertRule, Silence
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.steps import AlertStep, CopyRowsStep, WindowStep
from fluvial.stream_apps.plan.plans import TopicPlan


def pipelines_in(plan: TopicPlan) -> tuple[PlannedPipeline, ...]:
    """Return the pipelines that aggregate a topic's events."""
    return tuple(step.pipeline for step in plan.steps if isinstance(step, WindowStep))


def forwards_in(plan: TopicPlan) -> dict[str, tuple[PlannedRekey, ...]]:
    """Return what copies the final rows of its pipelines, by the names of those that have readers."""
    return {step.name: step.forwards for step in plan.steps if isinstance(step, WindowStep) and step.forwards}


def rules_in(plan: TopicPlan) -> dict[str, tuple[AlertRule, ...]]:
    """Return the alert rules on its pipelines, by the names of those that have any."""
    return {step.name: step.rules for step in plan.steps if isinstance(step, WindowStep) and step.rules}


def plan_only(
    plan: TopicPlan, pipeline: PlannedPipeline, readers: Iterable[PlannedRekey] = (), rules: Iterable[AlertRule] = ()
) -> TopicPlan:
    """Return a plan that only computes this pipeline, and passes its rows to ``readers`` and ``rules``."""
    followers = (*map(CopyRowsStep, readers), *map(AlertStep, rules))
    return replace(plan, steps=(WindowStep(pipeline, followers=followers),))


def has_row_rules(plan: TopicPlan, pipeline: PlannedPipeline) -> bool:
    """Return whether any alert rule reads the rows of a pipeline."""
    return any(not isinstance(rule.condition, Silence) for rule in rules_in(plan).get(pipeline.name, ()))


def is_closed_by_ticks(plan: TopicPlan, pipeline: PlannedPipeline) -> bool:
    """Return whether workers close the windows of a pipeline's silent keys."""
    has_readers = pipeline.name in forwards_in(plan) or has_row_rules(plan, pipeline)
    loses_late_events = any(
        p.time == "key" and p.window.becomes_final and not p.is_repaired for p in pipelines_in(plan)
    )
    return pipeline.time == "key" and has_readers and pipeline.window.becomes_final and not loses_late_events
