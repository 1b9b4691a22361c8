"""Records and reads the offsets at which each generation of a view begins in the shuffle topic that all views share.

All workers must use the same offsets, and these must precede the view's first record. So a worker that finds no start proposes
one before it runs the view, and the first proposal in the deployment topic counts. Each proposal has a key of its own, so
compaction keeps that one.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple
from uuid import uuid4

from fluvial.base.transport.admin import KafkaAdmin, TopicShape
from fluvial.base.transport.deployment import DeploymentRecord, open_worker_records
from fluvial.base.transport.groups import GroupProgress
from fluvial.settings import Settings
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHARED_SHUFFLE_TOPIC
from fluvial.stream_apps.worker.first_offsets import FirstOffsets
from fluvial.stream_apps.worker.tasks.topic_guard import require_same_shape

_PREFIX = "shuffle-start|"


class ShuffleStart(NamedTuple):
    """The first offset of a view in each partition of a topic."""

    topic: str
    topic_id: str
    offsets: Sequence[int]

    @property
    def shape(self) -> TopicShape:
        """The id and the number of partitions of the topic when the view began."""
        return TopicShape(self.topic_id, len(self.offsets))


def name_shared_shuffle(settings: Settings, deployment: DeploymentRecord) -> str:
    """Return the shuffle topic of all views in the deployed division."""
    return deployment.division.name_shuffle_topic(settings.kafka.topic(SHARED_SHUFFLE_TOPIC))


def read_shuffle_starts(settings: Settings, deployment: DeploymentRecord) -> dict[str, ShuffleStart]:
    """Return the starts of the current generations and division, by view. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    topic = name_shared_shuffle(settings, deployment)
    starts: dict[str, ShuffleStart] = {}
    for key, value in open_worker_records(settings).read_all():
        if key.startswith(_PREFIX) and value["topic"] == topic:
            _, view, generation, _ = key.split("|")
            if int(generation) == deployment.generation(view):
                starts.setdefault(view, ShuffleStart(**value))
    return starts


def settle_shuffle_starts(
    settings: Settings, plans: Mapping[str, TopicPlan], partitions: Mapping[str, int], deployment: DeploymentRecord
) -> FirstOffsets:
    """Return the first offsets of the views of some plans, after recording those of the new ones. Blocking.

    Raises:
        CheckpointError: since a view began, the topic was created again or has got more partitions.
        TransportError: Kafka does not answer, or does not accept the record.
    """
    topic = name_shared_shuffle(settings, deployment)
    if topic not in plans:
        return {}
    views = plans[topic].views
    shape = TopicShape(KafkaAdmin.connect(settings.kafka).topic_shapes([topic])[topic].id, partitions[topic])
    starts = read_shuffle_starts(settings, deployment)
    if new_views := [view for view in views if view.name not in starts]:
        proposal_id = uuid4().hex
        proposals = {
            f"{_PREFIX}{name}|{deployment.generation(name)}|{proposal_id}": ShuffleStart(
                topic, shape.id, offsets
            )._asdict()
            for name, offsets in _choose_offsets(settings, topic, new_views, deployment).items()
        }
        open_worker_records(settings).write(proposals)
        starts = read_shuffle_starts(settings, deployment)
    for view in views:
        require_same_shape(topic, starts[view.name].shape, shape, since=f"the start of view {view.name}")
    return {view.name: {topic: starts[view.name].offsets} for view in views}


def _choose_offsets(
    settings: Settings, topic: str, views: Sequence[PlannedView], deployment: DeploymentRecord
) -> dict[str, list[int]]:
    topics = [topic, *(view.result_topic for view in views)]
    positions = GroupProgress(settings.kafka).positions(settings.worker.group, topics)
    written_topics = {at.topic for at in positions if at.end}
    partitions = [at for at in positions if at.topic == topic]
    is_shortened = any(at.begin for at in partitions)
    # At the end of the log, a new view would be ahead of the running ones, which would then have to catch up with it.
    current_offsets = [at.committed if at.begin <= at.committed <= at.end else at.end for at in partitions]
    offsets = {}
    for view in views:
        # Any other view may have run before the deployment topic was lost, so it must not skip records.
        is_new = view.name in deployment.rebuilds or (is_shortened and view.result_topic not in written_topics)
        offsets[view.name] = current_offsets if is_new else [0] * len(partitions)
        for seeded in deployment.view_rebuild(view.name).inputs:
            if seeded.topic == topic:  # it begins at the checkpoints of running views
                offsets[view.name] = list(seeded.first_offsets)
    return offsets
