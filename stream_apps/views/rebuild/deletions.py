"""Refuses the rebuilds of a table that would bring deleted events back."""

import asyncio

from fluvial.formats.columnar.records import RecordColumns
from fluvial.operations.rebuild import ChangeError
from fluvial.storage.log.bounds import read_logs
from fluvial.stream_apps.views.declare.definitions import SqlTable
from fluvial.stream_apps.views.messages.deletion_marks import read_deletion_marks
from fluvial.stream_apps.views.rebuild.table_inputs import TableInputs
from fluvial.transport.deployment import APPLY_HINT


def require_fitting_deletions(table: SqlTable, records: RecordColumns, first_offset: int) -> None:
    """Raise a `ChangeError` if a deletion from an offset on needs the declaration under which it was written."""
    for offset, mark in read_deletion_marks(records).items():
        if offset >= first_offset and not mark.fits(table):
            raise ChangeError(
                f"no checkpoint of table {table.name} has the DELETE at {records.topic}[{records.partition}]@{offset}, "
                "which cannot be repeated after this edit",
                hint="let workers with the former declaration write a checkpoint, and try again. "
                "With --incomplete, deleted events may come back",
            )


def require_no_new_deletions(inputs: TableInputs) -> None:
    """Raise a `ChangeError` if a deletion has arrived while rows were moved or converted: it may not find them. Blocking."""
    recipe = inputs.recipe
    table = recipe.step.table
    is_routed_again = table.division.is_routed and recipe.is_rebuilt
    if recipe.log != "same" or not (recipe.redistributes or recipe.converts or is_routed_again):
        return
    ends = read_logs(inputs.settings, [table.task_topic])[table.task_topic].end_offsets

    async def has_deletion(number: int, first: int) -> bool:
        batches = inputs.read(number, first, ends[number])
        offsets = [offset async for records in batches for offset in read_deletion_marks(records)]
        return max(offsets, default=-1) >= first

    if any(asyncio.run(has_deletion(number, first)) for number, first in enumerate(inputs.former.log.end_offsets)):
        raise ChangeError(f"events of {table.name} were deleted meanwhile, so nothing was changed", hint=APPLY_HINT)
