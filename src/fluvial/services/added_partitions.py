"""Lets workers and sinks wait for `fluvial apply` when a topic gets more partitions, instead of exiting.

`fluvial.services.deployed` uses it after an error, to tell such a change of the deployment from a real failure.
"""

import asyncio
import logging
from contextlib import suppress

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, open_worker_records, read_deployment
from fluvial.errors import FluvialError
from fluvial.services.reloading import Revision
from fluvial.settings import Settings

log = logging.getLogger(__name__)

# A record key in the deployment topic. Its value is the revision in which workers have left their group in order to wait.
WAITING_KEY = "waiting-workers"


class PartitionWatch:
    """Remembers how many partitions each input topic had when the service began to read it. Creating it blocks.

    Attributes:
        revision: the newest revision that the service has followed.
    """

    def __init__(self, revision: Revision) -> None:
        self._counts = _count_partitions(revision)
        self.revision = revision

    async def follow(self, revision: Revision) -> None:
        """Also watch the new inputs of a revision."""
        self._counts = await asyncio.to_thread(_count_partitions, revision) | self._counts
        self.revision = revision

    def list_grown_topics(self) -> list[str]:
        """Return the inputs that have more partitions now; none if Kafka does not answer. Blocking."""
        with suppress(FluvialError):
            counts = _count_partitions(self.revision)
            return sorted(topic for topic, count in self._counts.items() if counts.get(topic, 0) > count)
        return []


def has_missed_change(first_deployment: DeploymentRecord, followed: Revision) -> bool:
    """Return whether a service's error may be about a resize, or about a revision that it has not followed. Blocking."""
    with suppress(FluvialError):
        recorded = read_deployment(followed.settings)
        # If the deployment topic is missing, the record is empty. Its division then differs too, without a resize.
        is_newer = recorded.revision > first_deployment.revision
        was_resized = is_newer and recorded.division != first_deployment.division
        return was_resized or recorded.revision > followed.deployment.revision
    return False


def _count_partitions(revision: Revision) -> dict[str, int]:
    catalog = revision.catalog.with_division(revision.deployment.division)
    topics = catalog.plans(revision.settings.worker.pipelines).keys()
    return KafkaAdmin.connect(revision.settings.kafka).find_partition_counts(topics)


def announce_waiting_workers(settings: Settings, revision: int) -> None:
    """Record that workers only wait for the next revision, so that `fluvial apply` need not run their views itself. Blocking."""
    try:
        open_worker_records(settings).write({WAITING_KEY: revision})
    except FluvialError as error:
        log.warning("cannot record that this worker waits: %s", error.message)


def has_waiting_workers(settings: Settings) -> bool:
    """Return whether workers have announced that they will return with the next revision. Blocking."""
    revision = open_worker_records(settings).read_newest(WAITING_KEY)
    return revision is not None and revision == read_deployment(settings).revision
