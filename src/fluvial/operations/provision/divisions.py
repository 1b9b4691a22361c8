"""Chooses the division in which a new deployment begins. All functions block, and raise `FluvialError` if Kafka fails."""

from dataclasses import replace
from itertools import count

from fluvial.formats.division import Division
from fluvial.operations.provision.topics import ensure_topics, topic_specs
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.transport.admin import KafkaAdmin
from fluvial.transport.deployment import DeploymentRecord, deployment_topic, read_deployment, store_deployment


def settle_division(settings: Settings, catalog: Catalog) -> Catalog:
    """Return a catalog with the deployed division. A new deployment first gets the one for ``worker.parallelism``."""
    if not catalog.tables:
        return catalog
    deployment = read_deployment(settings)
    division = choose_first_division(settings, catalog, deployment)
    if division != deployment.division:
        # Before the other topics, without which no worker starts.
        name = settings.kafka.topic(deployment_topic(settings.worker.group))
        specs = [spec for spec in topic_specs(catalog, settings.kafka, settings.worker.group) if spec.name == name]
        ensure_topics(KafkaAdmin.connect(settings.kafka).client, specs)
        store_deployment(settings, replace(deployment, division=division))
    return catalog.with_division(division)


def begin_division(settings: Settings, catalog: Catalog) -> None:
    """Like `settle_division`, for a caller that reads the record itself."""
    if settings.worker.parallelism is not None:
        settle_division(settings, catalog)


def choose_first_division(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> Division:
    """Return the division for ``worker.parallelism`` if no table has been provisioned yet, and otherwise the recorded one."""
    tasks = settings.worker.parallelism
    if tasks is None or not catalog.tables or deployment.division.is_routed:
        return deployment.division
    admin = KafkaAdmin.connect(settings.kafka)
    catalog = catalog.with_division(Division())
    topics = _list_task_topics(catalog)
    segments = settings.kafka.topic(f"{checkpoint_topic(settings.worker.group)}.segments")
    existing_counts = admin.find_partition_counts([*topics, segments])
    declared_counts = {
        spec.name: spec.partitions for spec in topic_specs(catalog, settings.kafka, settings.worker.group)
    }
    counts = declared_counts | existing_counts
    # That topic comes with the first table. From then on, a worker may have state, and only a resize is safe.
    if segments in existing_counts or all(counts[topic] == tasks for topic in topics):
        return deployment.division
    if any(stored.place.topic in topics for stored in read_all_checkpoints(settings)):
        return deployment.division
    return Division(find_free_number(admin, catalog, 0), tasks)


def find_free_number(admin: KafkaAdmin, catalog: Catalog, after: int) -> int:
    """Return the number for the next division. Other worker groups may have task topics for the same tables."""

    def is_free(number: int) -> bool:
        divided = catalog.with_division(Division(number, 1))
        return not admin.find_partition_counts({*_list_task_topics(divided), divided.shuffle_topic})

    return next(filter(is_free, count(after + 1)))


def _list_task_topics(catalog: Catalog) -> set[str]:
    return {topic for topic, plan in catalog.plans().items() if plan.erasing_steps}
