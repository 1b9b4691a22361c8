import nexmark
import nexmark_pipelines
import numpy as np
import pyarrow as pa
import pytest
from expected_rows import differences, query
from nexmark_bids import generate_bids

from fluvial import testing
from fluvial.correct.replay.arrow_rows import result_table
from fluvial.parsing.timestamps import ms_from_datetime

EXPECTED = [{"key": 1, "sum": 3.0, "p50": 100.0, "winner": [7, 8]}]
STORED = {"key": 1, "sum": 3.0 + 1e-12, "p50": 100.9, "winner": 8, "other": 0}


def test_rows_may_differ_by_rounding_sketches_and_ties() -> None:
    assert differences("t", ["key"], [STORED], EXPECTED) is None


@pytest.mark.parametrize(
    ("stored_rows", "problem"),
    [
        ([], "(1,) is missing"),
        ([STORED, STORED | {"key": 2}], "(2,) is not in SQL"),
        ([STORED | {"sum": 3.001}], "sum is 3.001, SQL has 3.0"),
        ([STORED | {"sum": None}], "sum is None"),
        ([STORED | {"p50": 102.0}], "p50 is 102.0"),
        ([STORED | {"winner": 9}], "winner is 9"),
    ],
)
def test_other_differences_are_reported(stored_rows: list[dict], problem: str) -> None:
    assert problem in differences("t", ["key"], stored_rows, EXPECTED)


def test_bids_have_the_proportions_of_nexmark() -> None:
    [bids] = generate_bids(92_000)
    auction, bidder, time = (bids[name].values for name in ("auction", "bidder", "event_time"))

    assert np.mean(auction % 100 == 0) == pytest.approx(0.5, abs=0.02)
    assert np.mean(bidder % 100 == 0) == pytest.approx(0.75, abs=0.02)
    assert time[-1] - time[0] == pytest.approx(10_000, abs=2)
    assert (np.ptp(auction), np.ptp(bidder)) == pytest.approx((6_000, 2_000), abs=20)


@pytest.mark.slow
def test_the_nexmark_declarations_equal_sql() -> None:
    bids = pa.concat_tables(map(result_table, generate_bids(300_000))).take(np.arange(0, 300_000, 200))

    labels = [{"auction": n, "label": str(n % nexmark.LABELS)} for n in bids["auction"].unique().to_pylist()]

    tables = testing.run(
        nexmark_pipelines.DECLARATION, bids.to_pylist(), until="2026-06-03T00:00:00Z", lookups={"side_input": labels}
    ).tables

    for name, definition in nexmark.QUERIES.items():
        rows = [
            row | {time: ms_from_datetime(row[time]) for time in ("window_start", "window_end")} for row in tables[name]
        ]
        if name == "q5":
            rows = [row | {"auction": int(row["hottest"][0]), "bids": row["hottest_values"][0]} for row in rows]
        assert differences(name, definition.key, rows, query(definition.expected, bids=bids)) is None
