"""If the records of a row are in several partitions, the stored table chooses among them. It cannot hide lost rows."""

from contextlib import closing

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.operations.audit.views.reference import ViewReference, list_rows
from fluvial.stream_apps.plan.views.database import open_database

EVENTS = "CREATE TABLE t (id BIGINT NOT NULL, v BIGINT) WITH (key = 'id', identity = 'id')"
CHANGING = "CREATE TABLE t (id BIGINT PRIMARY KEY, v BIGINT)"


@pytest.mark.parametrize("statement", [EVENTS, CHANGING])
def test_stored_rows_only_decide_the_order(statement: str) -> None:
    [table] = Declaration.from_sql(statement).tables
    with closing(open_database(1 << 28)) as database:
        reference = ViewReference(database, [table])
        reference.add_records("t", pa.table({"id": [1, 2, 3, 4, 5], "v": [10, 20, 30, 40, 50]}), 0)
        reference.add_records("t", pa.table({"id": [1, 2, 3], "v": [11, 21, 30]}), 1)
        if table.primary_key:
            reference.add_records("t", pa.table({"id": [6], TOMBSTONE: [True]}), 0)
            reference.add_records("t", pa.table({"id": [6], "v": [60]}), 1)

        # Row 2 is stored twice, 3 and 4 are lost, and 5 is altered.
        reference.choose_split_rows(table, [pa.table({"id": [1, 2, 2, 5], "v": [10, 21, 21, 0]})])

        assert sorted(list_rows(reference.compute("t"))) == [(1, 10), (2, 21), (3, 30), (4, 40), (5, 50)]
