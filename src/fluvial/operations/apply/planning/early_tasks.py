"""Replaces the tasks that `fluvial init` has created on new servers, before the restore of a backup with others.

Views can only continue in the tasks of their snapshot. The early state follows from the tables' own topics, so it is discarded.
Tables and views are first recorded as removed. So no worker runs them, and any later plan gives them new generations.
All functions block, and raise a `FluvialError` if a server does not answer.
"""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.base.formats.division import Division, read_division_number
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild, store_deployment
from fluvial.base.transport.erased import read_deletions
from fluvial.deployment.changes.deployed import delete_checkpoints, read_deployed
from fluvial.deployment.provision.divisions import find_free_number
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.operations.apply.resize.cleanup import delete_division_topics, delete_router_groups
from fluvial.operations.apply.resize.planning import list_absent_steps
from fluvial.operations.backups.restore import Survey
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints_for_writing
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, ListedTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.tables.origin_offsets import count_between


def choose_replacement(
    settings: Settings, catalog: Catalog, survey: Survey, restored: Sequence[ListedTable]
) -> Division | None:
    """Return the division of some restored partitions, if the deployment has early tasks instead."""
    present = survey.deployment.division
    origins = {name: survey.logs.get(table.topic, Log()) for name, table in catalog.tables.items()}
    of_lost_logs = [one for one in restored if not _has_origin(one, origins[one.name])]
    numbers = {read_division_number(one.topic) for one in of_lost_logs}
    if not present.is_routed or len(numbers) != 1:
        return None
    [number] = numbers
    tasks = of_lost_logs[0].partitions if number else 0
    if (number, tasks) == (present.number, present.tasks):
        return None
    if number:
        admin = KafkaAdmin.connect(settings.kafka)
        is_available = number in (present.number, find_free_number(admin, catalog, number - 1))
    else:
        is_available = all(one.partitions == len(origins[one.name].end_offsets) for one in of_lost_logs)
    has_only_copies = all(_follows_from(one, origins.get(one.name, Log())) for one in survey.list_own_partitions())
    if not (is_available and has_only_copies and _can_begin_again(settings, catalog, survey)):
        return None
    divisions = (snapshot.deployment.division for _, snapshot in survey.snapshots)
    return Division(number, tasks, max((one.version_base for one in divisions if one.number == number), default=0))


def _has_origin(partition: ListedTable, origin: Log) -> bool:
    history = partition.component["history"]
    origin_id = history.get("origin_id", "") if read_division_number(partition.topic) else partition.topic_id
    return origin_id in ("", origin.topic_id)


def _follows_from(partition: ListedTable, origin: Log) -> bool:
    """Return whether the own topic of a table has all records that a partition has read."""
    is_whole = bool(origin.end_offsets) and not any(origin.first_offsets)
    is_ahead = count_between(origin.end_offsets, partition.component["history"].get("origin_offsets", ()))
    return is_whole and not is_ahead and _has_origin(partition, origin)


def _can_begin_again(settings: Settings, catalog: Catalog, survey: Survey) -> bool:
    """Return whether no command has changed any rows, and the restore brings back all that is removed."""
    deployment = survey.deployment
    if deployment.seal or survey.replaces_storage or survey.is_backup_before_erasure:
        return False
    if any(rebuild.keeps_below or rebuild.edits for rebuild in deployment.rebuilds.values()):
        return False
    if any(deletion.table in catalog.tables for deletion in read_deletions(settings.kafka)):
        return False
    divided = catalog.with_division(deployment.division)
    return not list_absent_steps(settings, divided, read_deployed(settings, divided.plans()))


def stop_early_tasks(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> DeploymentRecord:
    """Let the services start again without the tables and views. Return the new record."""
    rebuilds = dict(deployment.rebuilds)
    plans = catalog.plans_with((), settings.worker.pipelines)
    for name in sorted({name for plan in plans.values() for name in plan.erasing_steps}):
        former = rebuilds.get(name, Rebuild("", 0))
        # This outdates the state of a table. For a view, it would outdate the marks of a Cassandra that has survived.
        raised_by = former.raised_by + name.startswith(TABLE_PREFIX)
        rebuilds[name] = replace(former.as_removed(), raised_by=raised_by)
    return _announce(settings, replace(deployment, rebuilds=rebuilds, live_former_views=(), is_altering=True))


def replace_early_tasks(settings: Settings, catalog: Catalog, deployment: DeploymentRecord, division: Division) -> None:
    """Delete the topics and checkpoints of the stopped tasks, which would count as newer. Then record another division."""
    early = catalog.with_division(deployment.division)
    delete_division_topics(settings, early, [early.division.number])
    delete_router_groups(settings, early, [early.division.number])
    delete_checkpoints(settings, sorted({*early.routed_tables, early.shuffle_topic}))
    store = open_checkpoints_for_writing(settings)
    for name in catalog.tables:
        store.drop_listed_table(name)
    if keeper := open_keeper(settings):
        keeper.folder.delete(keeper.folder.list_ids())
    if not division.is_routed:  # the record does not say how many partitions its shuffle topic needs
        specs = topic_specs(catalog.with_division(division), settings.kafka, settings.worker.group)
        ensure_topics(KafkaAdmin.connect(settings.kafka).client, specs)
    _announce(settings, replace(deployment, division=division))


def _announce(settings: Settings, deployment: DeploymentRecord) -> DeploymentRecord:
    generation = settings.worker.generation
    announced = replace(deployment, recorded_generation=generation, revision=deployment.revision + 1, reloads=0)
    store_deployment(settings, announced)
    return announced
