"""Lets a view continue with the version of the planner that has begun it.

A rebuild records the digest of its plan. For other views, the first worker records the version that their checkpoints show. So
a partition that has lost its checkpoint computes the same rows again.
"""

import json
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.operations.rebuild.deployed import read_deployed
from fluvial.plan.plans import TopicPlan
from fluvial.settings.services import Settings
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.step import ViewStep
from fluvial.transport.control import ControlTopic
from fluvial.transport.deployment import DeploymentRecord, deployment_topic

log = logging.getLogger(__name__)


def keep_deployed_plans(
    settings: Settings, plans: Mapping[str, TopicPlan], deployment: DeploymentRecord
) -> dict[str, TopicPlan]:
    """Return plans in which each view has its deployed version. Blocking.

    Raises:
        FluvialError: Kafka does not answer, or does not accept the record.
    """
    views = {view.name: view for plan in plans.values() for view in plan.views}
    digests = {name: rebuild.digest for name, rebuild in deployment.rebuilds.items()}
    digests |= _settle_digests(settings, [view for name, view in views.items() if name not in digests])
    for name, view in views.items():
        if view.as_deployed([digests[name]]) is not view and view.has_improved_plan:
            log.info("view %s keeps its earlier plan; `fluvial apply --rebuild %s` gives it a cheaper one", name, name)
    return {topic: choose_versions(plan, digests) for topic, plan in plans.items()}


def choose_versions(plan: TopicPlan, digests: Mapping[str, str]) -> TopicPlan:
    """Return a plan whose views have the versions with these digests, which are by the names of the views."""
    steps = (
        replace(step, view=step.view.as_deployed([digests[step.name]]))
        if isinstance(step, ViewStep) and step.name in digests
        else step
        for step in plan.steps
    )
    return replace(plan, steps=tuple(steps))


def _settle_digests(settings: Settings, views: Sequence[PlannedView]) -> dict[str, str]:
    if not views:
        return {}
    topic = settings.kafka.topic(deployment_topic(settings.worker.group))
    records = ControlTopic[str](settings.kafka, topic, lambda digest: json.dumps(digest).encode(), json.loads)
    # With the digest in the key, a start with an edited view decides nothing about the deployed one.
    keys = {view: f"plan|{view.name}|{settings.worker.generation}|{view.original.digest}" for view in views}
    recorded = dict(records.read_all())
    if unrecorded := [view for view, key in keys.items() if key not in recorded]:
        deployed = read_deployed(settings, ())
        for view in unrecorded:
            stored_digests = {state.fingerprint for state in deployed.current(view.name, view.name)}
            recorded[keys[view]] = view.as_deployed(stored_digests).digest
        records.write({keys[view]: recorded[keys[view]] for view in unrecorded})
    return {view.name: recorded[key] for view, key in keys.items()}
