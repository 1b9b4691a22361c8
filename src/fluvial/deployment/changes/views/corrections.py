"""The deletions and erasures that a routed table repeats from its own topic, the origin.

Their marks in a task topic go with a resize, and name events by numbers that a rebuild changes. So each correction also has
marks in the origin, which name values. Routers drop these.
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
    """Marks for all tasks.

    Attributes:
        offsets: they follow the records of the origin before these.
        done_offsets: a task that has any record from these on has had the original marks.
        statement: the id of a ``DELETE``.
    """

    marks: Sequence[DeletionMark | ErasureMark]
    offsets: Sequence[int]
    done_offsets: Sequence[int]
    statement: str = ""


async def read_deletion(inputs: TableInputs, deletion: AnnouncedDeletion) -> Correction | None:
    """Return what repeats a deletion; None if the origin and its archive lack that."""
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
    """Return the erasures from some offsets of the origin on."""
    offsets_by_mark: dict[ErasureMark, list[int]] = {}
    for number, bounds in enumerate(zip(first_offsets, log.end_offsets, strict=False)):
        async for records in read_with_archive(settings, topic, log, number, bounds):
            mark_rows = np.flatnonzero((records.value.length < 0) & (records.offset >= first_offsets[number]))
            for offset, mark in read_erasure_marks(records, mark_rows).items():
                offsets_by_mark.setdefault(mark, list(first_offsets))[number] = offset
    return [Correction([mark], offsets, offsets) for mark, offsets in offsets_by_mark.items()]
