"""A table notes the schemas of its records, to tell later which columns they may have had."""

import numpy as np

from fluvial.stream_apps.views.runtime.table_updates import UNKNOWN_SCHEMA_ID, _list_schema_ids
from support.table_rows import records_of


def test_values_without_a_frame_count_as_one_unknown_schema():
    records = records_of([b"\0\0\0\1\7", None, b"\0\0\0\0\2datum", b"first datum", b"second datum", b"\2"])
    assert _list_schema_ids(records, np.arange(3)) == {2, 263}
    assert _list_schema_ids(records, np.arange(1, 6)) == {2, UNKNOWN_SCHEMA_ID}
