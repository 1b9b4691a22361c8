"""Relates the records that the rebuild of a table reads again to their dead letters.

After an edit, a table may accept records that it once refused. If such a record was redriven, its copy is in the log too, so the
rebuild must skip the original (`find_redriven_offsets`). Otherwise the rebuild notes that it has accepted the record, so that the
dead letter can be closed (`WatchedRecords`). Dead letters name offsets in the origin, even if workers read the records in packs
from a task topic.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.packs import open_packs
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.deployment.changes.views.table_inputs import TableInputs, read_with_archive
from fluvial.deployment.dead_letters.letters import DeadLetterLog, RecordId
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import EXPIRED
from fluvial.stream_apps.views.tables.unpacking import pad_offsets
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage


def find_redriven_offsets(inputs: TableInputs) -> ErasedOffsets:
    """Return the offsets of a table's redriven records, by topic and partition. Only their copies may count. Blocking."""
    topic = inputs.table.topic
    resolutions = DeadLetterLog(inputs.settings.kafka, inputs.registry).resolutions([topic])
    by_partition = defaultdict[int, set[tuple[int, int]]](set)
    for record, resolution in resolutions.items():
        if resolution.state == "redriven" and record.partition < len(inputs.deployed.origin_log.end_offsets):
            by_partition[record.partition].add((record.offset, record.timestamp))
    return {
        (topic, number): np.array(sorted(asyncio.run(_confirm_offsets(inputs, number, places))), np.int64)
        for number, places in by_partition.items()
    }


async def _confirm_offsets(inputs: TableInputs, number: int, places: set[tuple[int, int]]) -> set[int]:
    """Return the offsets among ``places`` (offset and timestamp) at which partition ``number`` still has the same record.

    A topic that was created again or set back has other records at these offsets.
    """
    log = inputs.deployed.origin_log
    available = inputs.available_origin_offsets[number]
    # Records that the origin has lost cannot be compared, but a task topic may still have them.
    confirmed = {offset for offset, _ in places if offset < available}
    offsets = [offset for offset, _ in places if available <= offset < log.end_offsets[number]]
    bounds = (min(offsets, default=0), max(offsets, default=-1) + 1)
    async for records in read_with_archive(inputs.settings, inputs.table.topic, log, number, bounds):
        rows = np.isin(records.offset, offsets)
        found = zip(records.offset[rows].tolist(), records.timestamp[rows].tolist(), strict=True)
        confirmed.update(offset for offset, _ in places.intersection(found))
    return confirmed


class WatchedRecords:
    """Observes which of some dead-lettered ``records`` a table accepts during a rebuild.

    Attributes:
        accepted: the watched records that the table has accepted so far.
        invalid: all records that the table has refused, watched or not. Records that are only too old are left out, because they
            may be in the totals of expired events.
    """

    def __init__(self, records: Collection[RecordId]) -> None:
        self.records = records
        self._offsets = np.unique([record.offset for record in records])
        self.accepted: set[RecordId] = set()
        self.invalid: set[RecordId] = set()

    def process(self, stage: PartitionStage, records: RecordColumns, log_end: int) -> StageOutput:
        """Pass a batch through a stage that runs only the table, and update ``accepted`` and ``invalid``."""
        table = stage.operators_of(TableOperator)[0].table
        topic = table.declared.topic
        old_origin_offsets = table.history.origin_offsets
        is_new = records.offset >= stage.next_offset
        output = stage.process(records, log_end)
        refused = {_identify_record(letter): letter.fields["error_type"] for letter in output.dead}
        self.invalid.update(record for record, error_type in refused.items() if error_type != EXPIRED)
        if not self.records:
            return output
        partitions, offsets, timestamps = np.full(len(records), records.partition), records.offset, records.timestamp
        if stage.plan.is_routed:
            entries = open_packs(records, topic)[0].entries
            partitions, offsets, timestamps = entries["partition"], entries["offset"], entries["timestamp"]
            count = 1 + int(partitions.max(initial=0))
            is_new = offsets >= pad_offsets(old_origin_offsets, count)[partitions]
            is_new &= offsets < pad_offsets(table.history.origin_offsets, count)[partitions]
        for row in np.flatnonzero(is_new & np.isin(offsets, self._offsets)):
            record = RecordId(topic, int(partitions[row]), int(offsets[row]), int(timestamps[row]))
            if record in self.records and record not in refused:
                self.accepted.add(record)
        return output


def _identify_record(letter: DeadLetter) -> RecordId:
    return RecordId(*(letter.fields[name] for name in ("topic", "partition", "offset", "timestamp")))
