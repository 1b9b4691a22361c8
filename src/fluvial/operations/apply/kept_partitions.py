"""Lets a table's topic keep its number of partitions when it is created again, after a loss or to copy an external topic anew.

With the default number of partitions instead, workers could no longer share the topic, and frozen totals could not be continued.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from fluvial.base.formats.division import remove_division_number
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.plan.graph import Catalog


def with_kept_partitions(
    settings: Settings, catalog: Catalog, stored_counts: Mapping[str, int] | None = None
) -> Settings:
    """Return settings that fix the present or last partition count of each table, unless the user has chosen one. Blocking.

    ``stored_counts`` are the numbers in a backup, by topic.
    """
    kafka = settings.kafka
    topics = {table.topic for table in catalog.tables.values()}
    if catalog.shuffle_topic in (stored_counts or {}) and not catalog.division.is_routed:
        topics.add(catalog.shuffle_topic)
    topics = {topic for topic in topics if kafka.find_chosen_partitions(topic) is None}
    if not topics:
        return settings
    counts = KafkaAdmin.connect(kafka).find_partition_counts(topics)
    if topics - counts.keys():
        counts = {**_read_checkpointed_counts(settings), **(stored_counts or {}), **counts}
    entries = [f"{topic}={counts[topic]}" for topic in topics if counts.get(topic)]
    topic_partitions = ",".join(filter(None, [*entries, kafka.topic_partitions]))
    return settings.model_copy(update={"kafka": kafka.model_copy(update={"topic_partitions": topic_partitions})})


def count_origin_partitions(checkpoint: Mapping[str, Any]) -> int:
    """Return how many partitions the table's own topic had at a checkpoint.

    The checkpoint of a task has an offset for each of these partitions.
    """
    histories = (component.get("history", {}) for component in checkpoint.get("components", {}).values())
    counts = (len(history["origin_offsets"]) for history in histories if "origin_offsets" in history)
    return max(counts, default=int(checkpoint.get("partitions", 0)))


def _read_checkpointed_counts(settings: Settings) -> Counter[str]:
    counts = Counter[str]()
    for stored in read_all_checkpoints(settings):
        # An interrupted `fluvial apply` may have left only its seed.
        topic = remove_division_number(stored.place.source_topic)
        for checkpoint in stored.complete():
            counts[topic] = max(counts[topic], count_origin_partitions(checkpoint.manifest.values))
    return counts
