"""Refuses the rebuilds of a table that would bring deleted events back."""

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.deployment.changes import ChangeError
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.messages.deletion_marks import read_deletion_marks


def require_fitting_deletions(table: SqlTable, records: RecordColumns, first_offset: int) -> None:
    """Raise a `ChangeError` if a deletion from an offset on needs the declaration under which it was written."""
    for offset, mark in read_deletion_marks(records).items():
        if offset >= first_offset and not mark.fits(table):
            raise ChangeError(
                f"no checkpoint of table {table.name} has the DELETE at {records.topic}[{records.partition}]@{offset}, "
                "which cannot be repeated after this edit",
                hint="let workers with the previous declaration write a checkpoint, and try again. "
                "With --incomplete, deleted events may come back",
            )
