"""Finds the offsets at which a copier begins in an external topic whose option ``start`` is a time."""

from collections.abc import Mapping

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.stream_apps.declare.external import External


def find_start_offsets(admin: KafkaAdmin, source: External, ends: Mapping[int, int]) -> dict[int, int] | None:
    """Return each partition's first offset at or after the start time, or else its end. None if ``start`` is no time. Blocking.

    ``ends`` must have been read before, so that no record between both requests is skipped.

    Raises:
        TransportError: Kafka does not answer.
    """
    if source.start_ms is None:
        return None
    records = admin.first_since({(source.topic, partition): source.start_ms for partition in ends})
    offsets = {partition: offset for (_, partition), (offset, _) in records.items()}
    return {partition: min(offsets.get(partition, end), end) for partition, end in ends.items()}
