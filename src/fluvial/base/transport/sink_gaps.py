"""Records that a sink has skipped a gap in a result topic.

The view's Cassandra table then lacks changes until it is rebuilt, which `fluvial status` shows. The deployment topic has one key
for each such result topic, whose value is the generation of the view at the time of the gap.
"""

import asyncio
import logging
from collections.abc import Mapping

from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.deployment import deployment_topic
from fluvial.errors import TransportError
from fluvial.settings import Settings

_PREFIX = "sink-gap|"

log = logging.getLogger(__name__)


async def record_sink_gap(settings: Settings, generations: Mapping[str, int], topic: str) -> None:
    """Record a gap in a result topic. ``generations`` has the generation of each view by its topic; others are ignored."""
    if topic not in generations:
        return
    try:
        await asyncio.to_thread(_control_topic(settings).write, {_PREFIX + topic: b"%d" % generations[topic]})
    except TransportError as error:  # a sink with its own user may only read that topic
        log.error("`fluvial status` will not show the gap in %s, so rebuild its table now: %s", topic, error.message)


def read_sink_gaps(settings: Settings) -> dict[str, int]:
    """Return the newest generation with a gap, by result topic. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    records = _control_topic(settings).read_all()
    return {key.removeprefix(_PREFIX): int(value) for key, value in records if key.startswith(_PREFIX)}


def _control_topic(settings: Settings) -> ControlTopic[bytes]:
    return ControlTopic(settings.kafka, settings.kafka.topic(deployment_topic(settings.worker.group)), bytes, bytes)
