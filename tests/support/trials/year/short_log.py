"""Lets Kafka keep only a minute or two. Its own retention is checked too rarely, and only removes whole segments."""

import time

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.routing.positions import find_stored_offsets, router_group
from fluvial.stream_apps.views.saved.folder import ViewFolder
from fluvial.stream_apps.views.saved.selection import select_saved_views

KEPT_SECONDS = 60


def delete_old_records(settings: Settings, catalog: Catalog) -> int:
    """Delete from the topics of tables, tasks, shuffles and results, and return how many records that were.

    Records stay until a checkpoint or a sink has passed them: a real retention is longer than any outage.
    It is also longer than the interval at which workers save the rows of views over expiring events.
    """
    admin = KafkaAdmin.connect(settings.kafka)
    topics = admin.metadata().topics.keys()
    deployed = read_deployed(settings, topics)
    passed_offsets = {
        (place.topic, place.partition): manifest.next_offset
        for place, manifest in deployed.manifests.items()
        if place.topic in topics
    }
    progress = GroupProgress(settings.kafka)
    for table in catalog.with_division(deployed.deployment.division).routed_tables.values():
        positions = progress.positions(router_group(settings, table), [table.topic])
        generation = max(position.revision for position in positions)
        stored_offsets = dict(enumerate(find_stored_offsets(deployed.manifests, table, generation)))
        for position in positions:
            stored_offset = stored_offsets.get(position.partition, 0)
            passed_offsets[table.topic, position.partition] = min(position.committed, stored_offset)
    results = topics & {view.result_topic for view in catalog.views}
    for position in progress.positions(settings.sink.group, results):
        passed_offsets[position.topic, position.partition] = position.committed
    storage = open_storage(settings, admin)
    for view in select_saved_views(catalog.views, storage):
        saved = ViewFolder(storage, view.name).saved
        saved_offsets = dict(enumerate(saved.next_offsets if saved else ()))
        for (topic, partition), offset in passed_offsets.items():
            if topic == view.result_topic:
                passed_offsets[topic, partition] = min(offset, saved_offsets.get(partition, 0))
    young = admin.first_since(dict.fromkeys(passed_offsets, int(1000 * (time.time() - KEPT_SECONDS))))
    cuts = {
        place: min(passed, young[place][0]) if place in young else passed for place, passed in passed_offsets.items()
    }
    starts = admin.first_offsets(cuts)
    cuts = {place: offset for place, offset in cuts.items() if offset > starts[place]}
    if cuts:
        admin.delete_records_before(cuts)
    return sum(offset - starts[place] for place, offset in cuts.items())
