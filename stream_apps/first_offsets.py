"""Where pipelines begin that are added without `fluvial apply`, after Kafka has deleted records.

A step without a state needs the log from its first offset, which is 0 unless a rebuild or this module has recorded another.
The record is written before the pipeline publishes anything. So a pipeline that has lost its state is never taken for a new one.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from fluvial.plan.plans import TopicPlan
from fluvial.settings import Settings
from fluvial.transport.admin import KafkaAdmin, partitions_of
from fluvial.transport.control import ControlTopic
from fluvial.transport.deployment import DeploymentRecord, deployment_topic

# By owner, topic and partition.
FirstOffsets = Mapping[str, Mapping[str, Sequence[int]]]


def settle_first_offsets(
    settings: Settings, plans: Mapping[str, TopicPlan], owners: Collection[str], deployment: DeploymentRecord
) -> FirstOffsets:
    """Return the first offsets of some owners of steps, after recording those of the new ones. Blocking.

    Raises:
        TransportError: Kafka does not answer, or does not accept the record.
    """
    if not owners:
        return {}
    inputs, outputs = _list_topics(plans)
    admin = KafkaAdmin.connect(settings.kafka)
    shapes = admin.topic_shapes({topic for owner in owners for topic in inputs[owner] | outputs[owner]})
    places = partitions_of({topic: shape.partitions for topic, shape in shapes.items()})
    log_starts = admin.first_offsets([place for place in places if place[0] in plans])
    shortened_topics = {topic for (topic, _), offset in log_starts.items() if offset}
    if not shortened_topics:
        return {}
    # Before the records are read: what has published by now has been recorded by now.
    written_topics = {topic for (topic, _), end in admin.end_offsets(places).items() if end}
    control_topic = _open_control_topic(settings)
    recorded = dict(control_topic.read_all())
    is_generation_raised = deployment.worker_generation > deployment.recorded_generation
    first_offsets = defaultdict[str, dict[str, list[int]]](dict)
    updates = {}
    for owner in owners:
        is_new = is_generation_raised or written_topics.isdisjoint(outputs[owner])
        for topic in sorted(inputs[owner] & shortened_topics):
            key = f"first-offsets|{owner}|{deployment.generation(owner)}|{topic}|{shapes[topic].id}"
            offsets = [log_starts[topic, partition] for partition in range(shapes[topic].partitions)]
            if is_new and offsets != recorded.get(key):
                recorded[key] = updates[key] = offsets
            first_offsets[owner][topic] = recorded.get(key, [])
    if updates:
        control_topic.write(updates)
    return dict(first_offsets)


def _list_topics(plans: Mapping[str, TopicPlan]) -> tuple[dict[str, set[str]], dict[str, set[str]]]:
    """Return the topics that each owner reads, and those that it writes."""
    inputs = defaultdict(set)
    outputs = defaultdict[str, set[str]](set)
    for topic, plan in plans.items():
        for head in plan.steps:
            for step in (head, *head.followers):
                inputs[step.owner].add(topic)
                outputs[step.owner].update(step.output_topics)
    return inputs, outputs


def _open_control_topic(settings: Settings) -> ControlTopic[list[int]]:
    name = settings.kafka.topic(deployment_topic(settings.worker.group))
    return ControlTopic(settings.kafka, name, lambda offsets: json.dumps(offsets).encode(), json.loads)
