"""Marks that must not overtake the records in a table's topic. The router forwards them from its first partition.

There, a mark is wrapped into one header. So all other readers of that topic take it for a mark without effect.
"""

import json
import logging
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from operator import attrgetter

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import header_value
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.views.messages.expiry_marks import ROUTER_HEADER, TIME_HEADER
from fluvial.stream_apps.views.messages.marks import EPOCH_HEADER, LOCAL_EPOCH, MARK_KEY, mark_record
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords

log = logging.getLogger(__name__)

# Followed by the name of a task topic. The value is a JSON object with ``tasks`` and ``headers``.
FORWARD_HEADER = "fluvial-forward."


@dataclass(frozen=True, slots=True)
class ForwardedMark:
    """A mark at an offset of the first partition, as the records for its tasks.

    Attributes:
        epoch: the epoch that it ends, if it is a barrier.
        purpose: everything else that a barrier says. The barriers that different workers write for the same views agree in it.
    """

    offset: int
    records: list[ProducerRecord]
    epoch: int = LOCAL_EPOCH
    purpose: Hashable = None


def via_router(plan: TopicPlan, marks: Sequence[ProducerRecord]) -> EncodedRecords:
    """Return what to publish so that one mark reaches some partitions behind all earlier records of their table."""
    if not plan.is_routed:
        return EncodedRecords(plan.topic, list(marks))
    headers = {name: (value or b"").decode() for name, value in marks[0].headers}
    wrapped = json.dumps({"tasks": [mark.partition for mark in marks], "headers": headers}, separators=(",", ":"))
    return EncodedRecords(plan.origin_topic, [mark_record(plan, 0, FORWARD_HEADER + plan.topic, wrapped.encode())])


def read_forwarded_marks(records: RecordColumns, table: SqlTable, generation: int = 0) -> list[ForwardedMark]:
    """Return the marks for a table's tasks in a batch of its topic. ``generation`` is that of the router."""
    marks = []
    for row in np.flatnonzero(records.value.length < 0).tolist() if records.partition == 0 else ():
        if (wrapped := header_value(records, row, FORWARD_HEADER + table.task_topic)) is None:
            continue
        offset = int(records.offset[row])
        try:
            fields = json.loads(wrapped)
            texts = {**fields["headers"], TIME_HEADER: records.timestamp[row], ROUTER_HEADER: generation}
            headers = tuple((name, str(text).encode()) for name, text in texts.items())
            tasks = sorted(set(map(int, fields["tasks"])).intersection(range(table.division.tasks)))
            epoch = int(texts.get(EPOCH_HEADER, LOCAL_EPOCH))
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            log.warning("ignoring %s[0]@%d: it is no valid mark", records.topic, offset)
            continue
        task_records = [ProducerRecord(MARK_KEY, None, headers, task) for task in tasks]
        other_headers = frozenset(header for header in headers if header[0] not in (EPOCH_HEADER, TIME_HEADER))
        marks.append(ForwardedMark(offset, task_records, epoch, (other_headers, *tasks)))
    return marks


def drop_superseded_barriers(marks: Sequence[ForwardedMark]) -> list[ForwardedMark]:
    """Among barriers with the same purpose, keep only the one with the latest epoch. No records may lie between the marks.

    All workers write a barrier when a burst of records ends a quiet time. Each barrier would cost every pair of tasks a record.
    """
    latest = {mark.purpose: mark for mark in sorted(marks, key=attrgetter("epoch"))}
    return [mark for mark in marks if mark.epoch == LOCAL_EPOCH or mark is latest[mark.purpose]]
