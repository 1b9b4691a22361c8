"""Properties of every log that the contract guarantees: the contract is consistent."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from fluvial.pipelines.oracle.oracle import OracleResult, Row, run
from support.logs import Log, logs


def answer(log: Log, records: int | None = None, *, exhausted: bool = False) -> OracleResult:
    prefix = log.records[:records]
    return run(log.pipeline, prefix, upstream_partitions=log.upstream_partitions, exhausted=exhausted)


def window_of(log: Log, row: Row) -> tuple[Any, ...]:
    return (*(row[name] for name in log.pipeline.key), row["window_start"])


def values_of(row: Row) -> str:
    # repr distinguishes −0.0 from 0.0, and is the same for every NaN.
    return repr(row)


@given(logs(), st.booleans())
def test_every_record_has_one_outcome(log: Log, exhausted: bool) -> None:
    result = answer(log, exhausted=exhausted)
    assert result.ledger.adds_up()
    assert result.ledger.records == len(log.records)
    assert result.ledger.late == len(result.late)
    assert result.ledger.dead_lettered == len(result.dead)
    assert all(late.late_by_ms > 0 for late in result.late)


@given(logs())
def test_rows_with_the_same_offset_are_equal_and_the_final_one_is_last(log: Log) -> None:
    last: dict[tuple[Any, ...], Row] = {}
    for row in answer(log, exhausted=True).rows:
        before = last.get(window_of(log, row))
        if before is not None:
            assert not before["final"]
            assert before["source_offset"] <= row["source_offset"]
            if before["source_offset"] == row["source_offset"]:
                assert values_of(before) == values_of(row)
        last[window_of(log, row)] = row


@given(logs(), st.integers(0, 60))
def test_later_records_do_not_change_earlier_rows(log: Log, n: int) -> None:
    part, whole = answer(log, n), answer(log)
    assert repr(part.rows) == repr(whole.rows[: len(part.rows)])
    assert repr(part.late) == repr(whole.late[: len(part.late)])


@given(logs())
def test_every_aggregated_event_is_counted_in_exactly_one_row(log: Log) -> None:
    result = answer(log, exhausted=True)
    newest = {window_of(log, row): row for row in result.rows}
    hops = getattr(log.pipeline.window, "hop_ms", None)
    if hops is None and "count" in log.pipeline.aggregates:
        assert sum(row["count"] for row in newest.values()) == result.ledger.aggregated
        assert sum(row["duplicates"] for row in newest.values()) == result.ledger.duplicates
