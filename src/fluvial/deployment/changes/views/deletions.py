"""Refuses the rebuild of a table if it would bring deleted events back.

A ``DELETE`` is a mark in the table's log, which a rebuild must apply again when it reads that part of the log. After some edits
of the table, the mark no longer identifies the events that it has deleted.
"""

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.deployment.changes import ChangeError
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.messages.deletion_marks import read_deletion_marks


def require_fitting_deletions(table: SqlTable, records: RecordColumns, first_offset: int) -> None:
    """Raise a `ChangeError` if a batch has a deletion mark from ``first_offset`` on that does not fit the declared table."""
    for offset, mark in read_deletion_marks(records).items():
        if offset >= first_offset and not mark.fits(table):
            raise ChangeError(
                f"no checkpoint of table {table.name} has the DELETE at {records.topic}[{records.partition}]@{offset}, "
                "which cannot be repeated after this edit",
                hint="let workers with the previous declaration write a checkpoint, and try again. "
                "With --incomplete, deleted events may come back",
            )
