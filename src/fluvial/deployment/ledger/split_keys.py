"""Finds keys of pipelines whose events are in several partitions, with the cause and the remedy.

Each partition aggregates its own events, so the rows of such a key overwrite each other. Workers count the events that are
not in the partition of their key (`fluvial.stream_apps.worker.placement`). Only if there are any, the keys in the checkpoints
of all partitions are compared: a topic whose producers all use another partitioner has no split keys.
"""

from functools import partial

from fluvial.base.transport.admin import partition_counts
from fluvial.deployment.ledger.engine import LedgerFacet
from fluvial.deployment.ledger.split_topics import SplitTopic
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower, read_clocks, read_topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.placement import EventPlacement, key_fields


def find_split_topics(settings: Settings, catalog: Catalog) -> list[SplitTopic]:
    """Return the topics with split keys, as of the newest checkpoints of the configured pipelines. Blocking.

    Raises:
        FluvialError: Kafka does not answer, or a topic is missing.
    """
    kafka, plans = settings.kafka, catalog.plans(settings.worker.pipelines)
    keyed = key_fields(catalog, plans)
    checkpoints = kafka.topic(checkpoint_topic(settings.worker.group))
    counts = partition_counts(kafka, {*keyed, checkpoints})
    states = [StateId(topic, p, settings.worker.generation) for topic in keyed for p in range(counts[topic])]
    manifests = CheckpointFollower(kafka, checkpoints, counts[checkpoints], states).poll()
    split_topics = []
    for topic, key_field in keyed.items():
        plan = plans[topic]
        own = [state for state in manifests if state.topic == topic]
        placements = {state.partition: EventPlacement.of_checkpoint(manifests[state].values) for state in own}
        misplaced = sum(placement.misplaced for placement in placements.values())
        if not misplaced:
            continue
        stored = read_clocks(partial(read_topic, kafka, checkpoints), own, counts[checkpoints])
        clocks = {state.partition: components for state, components in stored.items()}
        pipelines = catalog.load_facet(LedgerFacet).find_split_pipelines(settings, plan, key_field, clocks, placements)
        if pipelines:
            without_key = sum(placement.without_key for placement in placements.values())
            with_other_key = sum(placement.with_other_key for placement in placements.values())
            with_right_key = misplaced - without_key - with_other_key
            split_topics.append(
                SplitTopic(topic, key_field, counts[topic], pipelines, without_key, with_other_key, with_right_key)
            )
    return split_topics
