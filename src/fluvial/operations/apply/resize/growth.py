"""Finds the moment from which producers may have used the added partitions of a table that has no router.

Adding partitions to a topic sends keys to other partitions. Workers check their topics between fetching and processing a batch,
so they have processed nothing from that moment on. A resize can therefore move their state, and route the later records by key.
"""

from collections.abc import Callable, Iterator

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import TableRebuild
from fluvial.base.transport.other_partitioners import crc32_partition, fnv1a_partition
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.ranges import OffsetRanges, read_range
from fluvial.deployment.changes.deployed import Deployed
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

# So many processed records of each partition show which partitioner the producers use.
SAMPLED_RECORDS = 1_000


def count_old_partitions(deployed: Deployed, topic: str) -> int:
    """Return how many partitions a topic had when workers wrote its checkpoints."""
    counts = (manifest.values.get("partitions") for manifest in deployed.checkpoints_of(topic).values())
    return min(filter(None, counts), default=len(deployed.log(topic).end_offsets))


def find_growth_time(settings: Settings, catalog: Catalog, deployed: Deployed) -> int | None:
    """Return the broker time of the first record that was partitioned by the new count; None if there is none. Blocking."""
    tables = catalog.select_tables(settings.worker.pipelines)
    return min((time for table in tables for time in _list_times(settings, deployed, table.task_topic)), default=None)


def _list_times(settings: Settings, deployed: Deployed, topic: str) -> Iterator[int]:
    log = deployed.log(topic)
    old_count = count_old_partitions(deployed, topic)
    if old_count == len(log.end_offsets):
        return
    added = [(topic, partition) for partition in range(old_count, len(log.end_offsets))]
    yield from (time for _, time in KafkaAdmin.connect(settings.kafka).first_since(dict.fromkeys(added, 0)).values())
    # With a multiple of the previous number, a key either stays or goes to a new partition.
    if len(log.end_offsets) % old_count:
        yield from _list_misplaced_times(settings, deployed, topic)


def _list_misplaced_times(settings: Settings, deployed: Deployed, topic: str) -> Iterator[int]:
    """Yield the time of the first record in each previous partition whose key has belonged to another."""
    log = deployed.log(topic)
    count = count_old_partitions(deployed, topic)
    offsets = dict(enumerate(log.first_offsets[:count]))
    offsets |= {partition: manifest.next_offset for partition, manifest in deployed.checkpoints_of(topic).items()}
    begins = {number: max(end - SAMPLED_RECORDS, log.first_offsets[number]) for number, end in offsets.items()}
    # The records before a rebuild that has moved rows may be for yet another number.
    rebuilds = (one for one in deployed.deployment.rebuilds.values() if isinstance(one, TableRebuild))
    moves = (one for rebuild in rebuilds if rebuild.combines_partitions for one in rebuild.inputs)
    for move in (one for one in moves if one.topic == topic):
        begins |= {number: max(begins[number], end) for number, end in enumerate(move.end_offsets[:count])}
    ranges = {number: (begins[number], end) for number, end in offsets.items()}
    sample = list(_read_keys(settings, topic, ranges))
    partitioners: list[Callable[[bytes, int], int]] = [_murmur2_partition, crc32_partition, fnv1a_partition]
    fitting = [choose for choose in partitioners if all(choose(key, count) == number for number, key, _ in sample)]
    for partition, offset in offsets.items() if fitting else ():
        for _, key, time_ms in _read_keys(settings, topic, {partition: (offset, log.end_offsets[partition])}):
            if fitting[0](key, count) != partition:
                yield time_ms
                break


def _read_keys(settings: Settings, topic: str, ranges: OffsetRanges) -> Iterator[tuple[int, bytes, int]]:
    for partition, record in read_range(settings.kafka, topic, ranges):
        if record.key is not None and TICK_HEADER not in dict(record.headers):
            yield partition, record.key, record.timestamp


def _murmur2_partition(key: bytes, partitions: int) -> int:
    return int(partition_for(spans_from_strings([key]), partitions)[0])
