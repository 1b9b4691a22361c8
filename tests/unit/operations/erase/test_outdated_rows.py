"""Which records of a view an erasure outdates, and which computed values count as an id."""

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluvial import Declaration
from fluvial.base.results.layout import ViewLayout
from fluvial.base.transport.offset_bitmaps import BLOCK_OFFSETS, OffsetBitmaps
from fluvial.operations.erase.topics import Subject
from fluvial.operations.erase.views.history import _COLUMNS, _KAFKA, open_history
from fluvial.serving.api.live_rows import LiveBatch, LiveRow
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.id_columns import list_computed_keys

OFFSETS = [0, 1, 7, 8, BLOCK_OFFSETS - 1, BLOCK_OFFSETS, 3 * BLOCK_OFFSETS + 9]


@settings(max_examples=20, deadline=None)
@given(st.sets(st.sampled_from(OFFSETS)), st.sets(st.sampled_from(OFFSETS)))
def test_bitmaps_are_united_exactly(first, second):
    united, other = OffsetBitmaps(), OffsetBitmaps()
    united.add("t", 0, np.array(sorted(first), np.int64))
    other.add("t", 0, np.array(sorted(second), np.int64))
    for block, bitmap in other.blocks.items():
        united.add_block(block, bitmap)
    assert united.contains_offsets("t", 0, np.array(OFFSETS)).tolist() == [at in first | second for at in OFFSETS]
    assert not united.contains_offsets("t", 1, np.array(OFFSETS)).any()


@pytest.mark.parametrize("order", [(), (("name", "asc"),)])
def test_only_current_rows_and_the_deletions_without_other_values_stay(order):
    # record key, id, generation, source offset, is a deletion, stays
    records = [
        (b"former generation", 1, 0, 99, False, False),
        (b"updated", 1, 1, 1, False, False),
        (b"updated", 1, 1, 2, False, True),
        (b"updated", 1, 1, 1, False, False),  # a restarted worker repeats it
        (b"updated", 2, 1, 1, False, False),
        (b"updated", 2, 1, 3, True, not order),
        (b"updated", 5, 0, 99, True, False),
        (b"gone", 3, 1, 1, False, False),
        (b"gone", 3, 1, 2, True, False),
        (b"new time", 4, 1, 1, False, False),
        (b"new time", 4, 1, 2, True, not order),
        (b"new time", 4, 1, 2, False, True),
    ]
    keys, *fields, stays = map(list, zip(*records, strict=True))
    offsets = np.arange(len(records))
    with open_history("t", ViewLayout("v", (), (), None, None, 1, has_options=True, order=order), None) as history:
        history._insert(_KAFKA, 0, pa.table([offsets, keys, 0 * offsets, *fields], names=_COLUMNS))
        assert (~history.find_outdated().contains_offsets("t", 0, offsets)).tolist() == stays


def test_every_subscriber_learns_of_an_erased_deletion_in_order():
    batch = LiveBatch(0, (LiveRow("a", 5, "{}"), LiveRow("a", 7, "{}")), 7, gap_offset=5)
    assert [(row.kind, row.next_offset) for row in batch.select(frozenset(), "")] == [
        ("row", 5),
        ("gap", 6),
        ("row", 7),
    ]
    assert [row.kind for row in batch.select(frozenset("b"), "")] == ["gap"]


@pytest.mark.parametrize(
    ("select", "expected"),
    [
        ("SELECT upper(who) AS a, upper(item) AS b, count(*) AS n FROM sales GROUP BY ALL", ["a"]),
        ("SELECT who AS a, hour(t) AS b, count(*) AS n FROM sales GROUP BY ALL", []),
        ("SELECT a, count(*) AS n FROM (SELECT arg_max(who, t) AS a FROM sales GROUP BY item) GROUP BY ALL", ["a"]),
        ("SELECT a, count(*) AS n FROM (SELECT unnest([who, item]) AS a FROM sales) GROUP BY ALL", ["a"]),
    ],
)
def test_keys_that_are_computed_from_the_id_are_known(select, expected):
    table = (
        "CREATE TABLE sales (who VARCHAR NOT NULL, item VARCHAR, t TIMESTAMPTZ NOT NULL) WITH (key = 'who', time = 't')"
    )
    [view] = Catalog([Declaration.from_sql(f"{table}; CREATE MATERIALIZED VIEW v AS {select}")]).views
    assert list_computed_keys(view, "who") == expected


def test_computed_texts_name_an_id_only_as_a_word():
    subject = Subject("who", frozenset({"a.da"}))
    assert list(filter(subject.is_named_in, ["A.DA", "user_a.da", "a.dam", "aida"])) == ["A.DA", "user_a.da"]
    number = Subject("who", frozenset({"17"}))
    assert number.owns_row(b'{"who": "17"}')
    assert not number.owns_row(b'{"who": "170", "cents": "17"}')
