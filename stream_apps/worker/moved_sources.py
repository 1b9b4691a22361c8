"""Makes a worker refuse a view that was edited to read other topics, without `fluvial apply`.

Each partition only compares the declarations with its own checkpoint. In the new topics, the view would look like a new one, and
its rows would mix with the stored ones. So this check looks at the checkpoints of all topics. A manifest is the summary of a
checkpoint, with a component for each table and view (step).
"""

from collections import defaultdict
from collections.abc import Mapping

from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.plan.plans import TopicPlan


def require_same_sources(
    plans: Mapping[str, TopicPlan], deployment: DeploymentRecord, manifests: Mapping[StateId, Manifest]
) -> None:
    """Raise a `CheckpointError` if a step has states of its present generation, but only in topics that it does not read."""
    names = {step.name for plan in plans.values() for step in plan.steps}
    sources = {(step.name, topic) for topic, plan in plans.items() for step in plan.steps}
    places_by_step = defaultdict(list)
    for place, manifest in manifests.items():
        if place.generation != deployment.worker_generation or place.is_seed:
            continue
        for name, component in manifest.values["components"].items():
            if name in names and component.get("generation", place.generation) == deployment.generation(name):
                places_by_step[name].append(place)
    for name, places in places_by_step.items():
        if not any((name, place.topic) in sources for place in places):
            raise CheckpointError(
                f"{name} has changed since the last checkpoint of {places[0]}: it no longer reads that topic",
                hint=APPLY_HINT,
            )
