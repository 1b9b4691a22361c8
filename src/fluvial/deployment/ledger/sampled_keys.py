"""Finds split keys in samples of the log. The checkpoints of views have their keys too, but only among all of their rows."""

from collections import defaultdict
from collections.abc import Mapping

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import is_null
from fluvial.base.transport.erased import id_texts
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.worker.placement import EventPlacement

SAMPLE_RECORDS = 20_000


async def sample_split_keys(
    kafka: KafkaSettings, topic: str, key_field: str, decoder: Decoder, placements: Mapping[int, EventPlacement]
) -> dict[bytes, list[int]]:
    """Return the keys that several partitions have at their start, before their last misplaced event, or at their end.

    Raises:
        FluvialError: Kafka or the registry does not answer.
    """
    partitions: dict[bytes, set[int]] = defaultdict(set)
    async with TopicSource(kafka, topic) as source:
        for partition, (first, end) in (await source.extent(0)).bounds.items():
            misplaced_end = placements.get(partition, EventPlacement()).last_misplaced_offset + 1
            for begin in {first, max(misplaced_end - SAMPLE_RECORDS, first), max(end - SAMPLE_RECORDS, first)}:
                async for batch in source.read({partition: (begin, min(begin + SAMPLE_RECORDS, end))}):
                    events = decoder.decode(batch.columns())
                    keys = events.columns[key_field]
                    for key in set(id_texts(keys, np.flatnonzero(events.ok & ~is_null(keys)))):
                        partitions[key].add(partition)
    return {key: sorted(owners) for key, owners in sorted(partitions.items()) if len(owners) > 1}
