"""Finds the deletions and erasures that the rebuild of a routed table must repeat. Both are called "corrections" here.

A correction reaches the workers as marks in the task topic. These marks are lost in a resize, and they name events by numbers
that a rebuild changes. So each correction also writes "lasting" marks into the origin, which name the events by their values.
Routers drop these marks, and this module reads them back.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fluvial.base.transport.erased import AnnouncedDeletion
from fluvial.deployment.changes.views.table_inputs import TableInputs, read_with_archive
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.views.messages.deletion_marks import LASTING_HEADER, DeletionMark, read_deletion_marks
from fluvial.stream_apps.views.messages.marks import ErasureMark, read_erasure_marks


@dataclass(frozen=True, slots=True)
class Correction:
    """A deletion or an erasure that a rebuild gives to all tasks of a table.

    Attributes:
        offsets: for each partition of the origin, the offset before whose record the marks must be applied.
        done_offsets: for each partition of the origin, the offset from which records have reached the tasks after the original
            marks. A task that has stored any such record has already applied the correction.
        statement: the id of a ``DELETE``; empty for an erasure.
    """

    marks: Sequence[DeletionMark | ErasureMark]
    offsets: Sequence[int]
    done_offsets: Sequence[int]
    statement: str = ""


async def read_deletion(inputs: TableInputs, deletion: AnnouncedDeletion) -> Correction | None:
    """Return the correction for a recorded ``DELETE``; None if neither the origin nor its archive has the lasting marks."""
    log = inputs.deployed.origin_log
    place = deletion.place
    if place is None or place.topic_id != log.topic_id or not inputs.has_same_origin:
        return None
    first, end = place.mark_offsets
    if first < inputs.available_origin_offsets[0] or end > log.end_offsets[0]:
        return None
    marks: list[DeletionMark] = []
    async for records in read_with_archive(inputs.settings, inputs.table.topic, log, 0, (first, end)):
        found = read_deletion_marks(records, LASTING_HEADER).values()
        marks += (mark for mark in found if mark.statement == deletion.statement)
    if not marks:
        return None
    return Correction(marks, place.select_end_offsets(marks[0].identity), place.done_offsets, deletion.statement)


async def read_erasures(settings: Settings, topic: str, log: Log, first_offsets: Sequence[int]) -> list[Correction]:
    """Return a correction for each erasure whose marks are in the origin ``topic`` or its archive, from ``first_offsets`` on."""
    offsets_by_mark: dict[ErasureMark, list[int]] = {}
    for number, bounds in enumerate(zip(first_offsets, log.end_offsets, strict=False)):
        async for records in read_with_archive(settings, topic, log, number, bounds):
            mark_rows = np.flatnonzero((records.value.length < 0) & (records.offset >= first_offsets[number]))
            for offset, mark in read_erasure_marks(records, mark_rows).items():
                offsets_by_mark.setdefault(mark, list(first_offsets))[number] = offset
    return [Correction([mark], offsets, offsets) for mark, offsets in offsets_by_mark.items()]
