"""Deletes the topics, checkpoints and consumer groups of divisions that finished or abandoned resizes have left behind.

They would take space, and keep ids that are erased later. Each `fluvial apply` does this when it cleans up.
"""

import logging
from collections.abc import Collection
from contextlib import closing

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.formats.division import Division
from fluvial.base.transport.admin import ANSWER_SECONDS, KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.provision.topics import delete_topics
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import DIVISION
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints, select_newest
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.worker.rebuilds import select_sql_components

log = logging.getLogger(__name__)


def delete_other_divisions(settings: Settings, catalog: Catalog) -> None:
    """Delete the checkpoints, internal topics and router groups of all divisions but the deployed one. Blocking.

    The checkpoints say which topics are those of this worker group, so they go last.

    Raises:
        FluvialError: Kafka does not answer.
    """
    manifests = select_newest(read_all_checkpoints(settings))
    deployment = read_deployment(settings)
    outdated = {
        place: manifest.values.get(DIVISION, 0)
        for place, manifest in manifests.items()
        if select_sql_components(manifest.values) and manifest.values.get(DIVISION, 0) != deployment.division.number
    }
    # If the deployment record is lost, the checkpoints of a later division may be the only state.
    outdated = {
        place: number for place, number in outdated.items() if place.is_seed or number < deployment.division.number
    }
    if deployment.is_sealed or not outdated:
        return
    with Housekeeping(log, "the topics of the previous tasks stay").attempt():
        delete_division_topics(settings, catalog, set(outdated.values()))
    delete_router_groups(settings, catalog, set(outdated.values()))
    delete_checkpoints(settings, sorted({place.topic for place in outdated}))


def delete_division_topics(settings: Settings, catalog: Catalog, numbers: Collection[int]) -> None:
    """Delete the task topics and shuffle topics of some divisions. Blocking."""
    admin = KafkaAdmin.connect(settings.kafka)
    names = settings.worker.pipelines
    versions = [
        one.with_division(Division(number, 1)) for one in (catalog.newest, catalog.original) for number in numbers
    ]
    internal_topics = {topic for one in versions for topic in one.plans(names)} - catalog.event_topics.keys()
    counts = admin.find_partition_counts(internal_topics)
    # All worker groups share the shuffle topic of division 0.
    first_shuffle = catalog.with_division(Division()).shuffle_topic
    if first_shuffle in counts and _has_other_readers(settings, admin, first_shuffle, counts[first_shuffle]):
        del counts[first_shuffle]
    delete_topics(admin.client, sorted(counts))


def delete_router_groups(settings: Settings, catalog: Catalog, numbers: Collection[int]) -> None:
    """Delete the consumer groups of the routers of some divisions.

    Kafka's tools would show a growing lag for them, and other worker groups would keep old records for them.
    """
    versions = (catalog.with_division(Division(number, 1)) for number in numbers)
    if groups := [router_group(settings, table) for one in versions for table in one.routed_tables.values()]:
        with Housekeeping(log, "the consumer groups of the previous routers stay").attempt():
            KafkaAdmin.connect(settings.kafka).delete_groups(groups)


def _has_other_readers(settings: Settings, admin: KafkaAdmin, topic: str, partitions: int) -> bool:
    groups = admin.list_groups()
    for group in groups.states.keys() - {settings.worker.group}:
        with closing(CommittedOffsets(settings.kafka, group)) as committed:
            if committed.read(partitions_of({topic: partitions}), ANSWER_SECONDS):
                return True
    return bool(groups.problems)
