"""Deletes events without the processes of `fluvial sql`."""

import pyarrow as pa

from fluvial.operations.erase.views.deleted_events import DeletedEvents
from fluvial.stream_apps.plan.views.nodes import ID, POSITION
from support.dataflows import reference_database


def select_events(tables, condition):
    rows = pa.concat_tables([tables[0].store.empty, *(rows for table in tables for rows in table.store.scan())])
    with reference_database().cursor() as cursor:
        return cursor.from_arrow(rows).filter(condition).select(ID, POSITION).to_arrow_table()


def list_deletion_marks(partitions, condition):
    selected = select_events([partition.table for partition in partitions], condition)
    return DeletedEvents(partitions, selected, "statement").list_marks()
