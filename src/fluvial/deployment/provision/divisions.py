"""Chooses and records the division of a new or restored deployment. All functions block, and raise `FluvialError` if Kafka fails.

`fluvial init`, restores and resizes use this. The names of task topics contain the division's number. Its ``version_base`` is
added to offsets, so that row versions continue above those of earlier divisions.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from fluvial.base.formats.division import Division, choose_default_tasks, read_division_number
from fluvial.base.transport.admin import KafkaAdmin, TopicShape, count_partitions
from fluvial.base.transport.deployment import DeploymentRecord, deployment_topic, read_deployment, store_deployment
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints, select_newest
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.plan.graph import Catalog


def settle_division(settings: Settings, catalog: Catalog) -> Catalog:
    """Return the catalog with the deployed division. For a new deployment, a division is chosen and recorded first."""
    if not catalog.tables:
        return catalog
    deployment = read_deployment(settings)
    division = choose_first_division(settings, catalog, deployment)
    if division != deployment.division:
        _store_first(settings, catalog, replace(deployment, division=division))
    return catalog.with_division(division)


def adopt_division(
    settings: Settings, catalog: Catalog, partitions: Sequence[ListedTable], of_snapshots: Sequence[Division]
) -> Division:
    """Return the division for the restored ``partitions`` of tables, after recording it if it is later than the deployed one.

    A deployment never returns to an earlier division. ``of_snapshots`` are the divisions that the snapshots have recorded.
    """
    deployment = read_deployment(settings)
    newest = max(partitions, key=lambda one: read_division_number(one.topic), default=None)
    if newest is None or (number := read_division_number(newest.topic)) <= deployment.division.number:
        return deployment.division
    admin = KafkaAdmin.connect(settings.kafka)
    if admin.topic_shapes([newest.topic]).get(newest.topic) != TopicShape(newest.topic_id, newest.partitions):
        number = find_free_number(admin, catalog, number - 1)
    version_base = max((one.version_base for one in of_snapshots if one.number == number), default=0)
    return _switch_division(settings, catalog, Division(number, newest.partitions, version_base))


def begin_routing(settings: Settings, catalog: Catalog, tasks: int) -> Division:
    """Record and return the first routed division. The caller restores all tables into it."""
    number = find_free_number(KafkaAdmin.connect(settings.kafka), catalog, 0)
    return _switch_division(settings, catalog, Division(number, tasks))


def _switch_division(settings: Settings, catalog: Catalog, division: Division) -> Division:
    deployment = read_deployment(settings)
    _store_first(settings, catalog, replace(deployment, division=division, revision=deployment.revision + 1, reloads=0))
    return division


def _store_first(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> None:
    """Store the first deployment record. It precedes the other topics, without which no worker starts."""
    name = settings.kafka.topic(deployment_topic(settings.worker.group))
    specs = [spec for spec in topic_specs(catalog, settings.kafka, settings.worker.group) if spec.name == name]
    ensure_topics(KafkaAdmin.connect(settings.kafka).client, specs)
    store_deployment(settings, deployment)


def _find_lost_division(settings: Settings) -> Division | None:
    """Return the division of the checkpoints, if the deployment topic is lost.

    Its ``version_base`` is lost too. But a resize raises the generations of the tables, so that all views are rebuilt then.
    """
    if count_partitions(settings.kafka, settings.kafka.topic(deployment_topic(settings.worker.group))):
        return None
    manifests = select_newest(read_all_checkpoints(settings)).items()
    tasks = {read_division_number(place.topic): manifest.values.get("partitions", 0) for place, manifest in manifests}
    number = max(tasks, default=0)
    return Division(number, tasks[number]) if number else None


def choose_first_division(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> Division:
    """Return the division for the settings and topics if no table has been provisioned yet, and otherwise the recorded one."""
    if catalog.tables and (lost_division := _find_lost_division(settings)):
        return lost_division
    if not catalog.tables or deployment.division.is_routed:
        return deployment.division
    admin = KafkaAdmin.connect(settings.kafka)
    catalog = catalog.with_division(Division())
    topics = set(catalog.plans())
    segments = settings.kafka.topic(f"{checkpoint_topic(settings.worker.group)}.segments")
    partitions = max(count_task_partitions(settings, catalog).values())
    tasks = settings.worker.parallelism or choose_default_tasks(partitions)
    # The topic of the segments comes with the first table. From then on, a worker may have state, and only a resize is safe.
    if tasks == partitions == 1 or admin.find_partition_counts([segments]):
        return deployment.division
    if any(stored.place.topic in topics for stored in read_all_checkpoints(settings)):
        return deployment.division
    return Division(find_free_number(admin, catalog, 0), tasks)


def count_task_partitions(settings: Settings, catalog: Catalog) -> dict[str, int]:
    """Return the partitions that the topics of tables and views have in division 0, or get when they are created.

    With more than one, a deployment needs routers: nothing else makes all producers agree on the partition of a key.
    """
    catalog = catalog.with_division(Division())
    topics = set(catalog.plans())
    specs = topic_specs(catalog, settings.kafka, settings.worker.group)
    declared_counts = {spec.name: spec.partitions for spec in specs if spec.name in topics}
    return declared_counts | KafkaAdmin.connect(settings.kafka).find_partition_counts(topics)


def find_free_number(admin: KafkaAdmin, catalog: Catalog, after: int) -> int:
    """Return the number for the next division. Other worker groups may have task topics for the same tables."""

    def is_free(number: int) -> bool:
        divided = catalog.with_division(Division(number, 1))
        return not admin.find_partition_counts({*set(divided.plans()), divided.shuffle_topic})

    return next(filter(is_free, count(after + 1)))
