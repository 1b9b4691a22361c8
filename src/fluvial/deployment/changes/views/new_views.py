"""Refuses to start a new view from Kafka's records alone if these no longer give all rows of its tables.

That is the case once Kafka has deleted the first records of a topic, or after a rebuild has changed a table's rows. Only `fluvial
apply` can begin a view with the stored rows instead, so `fluvial init` and workers use these checks.
"""

import logging

from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.compare import has_state
from fluvial.deployment.changes.deployed import Deployed, read_deployed
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView

log = logging.getLogger(__name__)


def check_new_views(settings: Settings, catalog: Catalog) -> None:
    """Check each configured view that has no state, so that `fluvial init` reports what a worker would refuse. Blocking.

    Raises:
        ChangeError: a new view would be incomplete.
    """
    if not any(view.tables for view in catalog.select_views(settings.worker.pipelines)):
        return
    try:
        deployment = read_deployment(settings)
        views = catalog.with_division(deployment.division).select_views(settings.worker.pipelines)
        topics = {topic for view in views for topic in view.table_topics.values()}
        if not deployment.rebuilds and not _has_shortened_log(settings, topics):
            return
        deployed = read_deployed(settings, topics)
    except FluvialError as error:  # this user may not be allowed to read checkpoints
        log.warning("it is left to the workers to check the input of new views: %s", error.message)
        return
    for view in views:
        if not has_state(view, deployed):
            require_whole_logs(view, deployed)


def require_whole_logs(view: PlannedView, deployed: Deployed) -> None:
    """Check that a view without a state can start at the first record of its tables.

    Raises:
        ChangeError: the records that Kafka has would not give all rows of a table.
    """
    if topic := find_incomplete_log(view, deployed):
        raise ChangeError(
            f"view {view.name} has no state, and would be incomplete with the records that Kafka has of {topic}",
            hint="run `fluvial apply`, which computes it from the stored tables",
        )


def find_incomplete_log(view: PlannedView, deployed: Deployed) -> str | None:
    """Return the first topic of a view's tables whose records no longer give the table's rows; None if there is none."""
    for name, topic in view.table_topics.items():
        if any(deployed.log(topic).first_offsets) or deployed.deployment.table_rebuild(name).differs_from_log:
            return topic
    return None


def _has_shortened_log(settings: Settings, topics: set[str]) -> bool:
    admin = KafkaAdmin.connect(settings.kafka)
    partition_counts = admin.find_partition_counts(topics)
    return any(admin.first_offsets(partitions_of(partition_counts)).values())
