"""Recompute the rows of a table for all or some keys, and compare tables with them."""

from dataclasses import replace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from fluvial.operations.audit.options import WindowStarts
from fluvial.pipelines.declare.windows import Session, Tumbling
from fluvial.pipelines.oracle.comparison import OFFSET_BITS, AuditContext, FoundRow, TableComparison
from fluvial.pipelines.oracle.oracle import Row, run
from fluvial.pipelines.oracle.recompute import Recompute, Sample, every_key
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.tables import Table
from support.logs import Log, logs

STAMPED = ("count", "duplicates", "final", "source_offset")


def recompute(log: Log, **options: Any) -> Recompute:
    part = Recompute(log.pipeline, partition=0, upstream_partitions=log.upstream_partitions, **options)
    for record in log.records:
        part.handle(record)
    return part


def written(log: Log, *bounded_runs: int) -> list[Row]:
    """Return the rows of a table after the whole log, and after some bounded runs that ended earlier."""

    def rows(records: Any, exhausted: bool) -> list[Row]:
        return run(log.pipeline, records, upstream_partitions=log.upstream_partitions, exhausted=exhausted).rows

    every = [row for n in bounded_runs for row in rows(log.records[:n], True)] + rows(log.records, False)
    table: dict[Any, Row] = {}
    for row in every:
        at = (*(row[name] for name in log.pipeline.key), row["window_start"])
        if at not in table or table[at]["source_offset"] <= row["source_offset"]:
            table[at] = row
    return list(table.values())


def found(row: Row, **changes: Any) -> FoundRow:
    stamp = row["generation"] << OFFSET_BITS | row["source_offset"]
    return FoundRow(row | changes, dict.fromkeys(STAMPED, stamp))


def compared(log: Log, rows: list[FoundRow], part: Recompute | None = None, **known: Any) -> TableComparison:
    covered = {0: log.records[-1].offset + 1 if log.records else 0}
    comparison = TableComparison(
        log.pipeline, [part or recompute(log)], AuditContext(0, covered, 0, **known), limit=1_000
    )
    for row in rows:
        comparison.row(row)
    comparison.finish()
    return comparison


@given(logs(), st.integers(0, 60))
def test_written_rows_are_equal_after_any_bounded_run(log: Log, n: int) -> None:
    comparison = compared(log, [found(row) for row in written(log, n, len(log.records))])
    assert comparison.differences == []
    apart = {"preview of a session"} if isinstance(log.pipeline.window, Session) else set()
    assert set(comparison.outcomes) <= {"equal"} | apart


@given(logs(), st.integers(0, 60))
def test_only_early_rows_may_be_outdated_or_missing_during_a_backlog(log: Log, n: int) -> None:
    final_rows = [row for row in written(log) if row["final"]]
    old_rows = [row for row in written(replace(log, records=log.records[:n])) if not row["final"]]
    closed = {(*(row[name] for name in log.pipeline.key), row["window_start"]) for row in final_rows}
    old_rows = [row for row in old_rows if (*(row[n] for n in log.pipeline.key), row["window_start"]) not in closed]

    assert compared(log, [found(row) for row in (*final_rows, *old_rows)], in_backlog={0}).differences == []
    assert compared(log, [], in_backlog={0}).outcomes["missing"] == len(final_rows)


@given(logs(), st.data())
def test_every_single_difference_is_found(log: Log, data: st.DataObject) -> None:
    rows = [row for row in written(log) if row["final"] or not isinstance(log.pipeline.window, Session)]
    if not rows:
        return
    i = data.draw(st.integers(0, len(rows) - 1))
    good = [found(row) for row in rows]
    victim = rows[i]

    def kinds(*instead: FoundRow) -> set[tuple[str, str | None]]:
        comparison = compared(log, [*good[:i], *instead, *good[i + 1 :]])
        assert comparison.problems == len(comparison.differences)
        return {(d.kind, d.column) for d in comparison.differences}

    assert kinds(found(victim)) == set()
    assert kinds(found(victim, duplicates=victim["duplicates"] + 1)) == {("cell", "duplicates")}
    stamp = next(iter(good[i].written.values()))
    assert kinds(FoundRow(victim, {**good[i].written, "duplicates": 1 << 50})) == {("write timestamp", "duplicates")}
    assert kinds(FoundRow(victim, dict.fromkeys(STAMPED, 1 << 50))) == {("write timestamp", None)}
    assert kinds(FoundRow(victim, dict.fromkeys(STAMPED, stamp), expires_ms=1)) == {("expiry", None)}
    assert kinds() == {("missing", None)}
    elsewhere = victim | {"window_start": 10**9}
    assert kinds(found(victim), found(elsewhere)) == {("not expected", None)}


@given(logs(), st.integers(1, 4), st.integers(-5, 5))
def test_sample_has_exactly_the_rows_of_its_keys(log: Log, size: int, seed: int) -> None:
    sample = Sample(size, seed)
    part = Recompute(log.pipeline, partition=0, upstream_partitions=log.upstream_partitions, wants=sample.admits)
    sample.evicted = part.forget
    for record in log.records:
        part.handle(record)
    whole = recompute(log)
    assert sample.keys <= whole.keys.keys()
    assert len(sample) == min(size, len(whole.keys))
    assert part.finals.keys() <= sample.keys
    for values in sample.keys:
        assert sample.would_hold(values)
        assert repr(part.finals.get(values)) == repr(whole.finals.get(values))
        assert part.keys[values].windows == whole.keys[values].windows
        assert (part.keys[values].K, part.keys[values].C) == (whole.keys[values].K, whole.keys[values].C)
    assert sum(sample.would_hold(values) for values in whole.keys) == len(sample)


@given(st.lists(st.integers(0, 100)), st.integers(1, 10), st.integers(0, 3))
def test_sample_does_not_depend_on_the_order_of_keys(keys: list[int], size: int, seed: int) -> None:
    forwards, backwards = Sample(size, seed), Sample(size, seed)
    for key in keys:
        forwards.admits((key,))
    for key in reversed(keys):
        backwards.admits((key,))
    assert forwards.keys == backwards.keys
    assert len(forwards) == min(size, len(set(keys)))


@given(logs())
def test_span_keeps_the_windows_that_start_in_it(log: Log) -> None:
    whole, part = recompute(log), recompute(log, span=WindowStarts(0, 10), wants=every_key)
    starts = [row["window_start"] for row in part.final_rows()] + [w.start for _, w in part.open_windows()]
    assert all(0 <= start < 10 for start in starts)
    assert len(starts) == sum(
        0 <= start < 10
        for start in [
            *(row["window_start"] for row in whole.final_rows()),
            *(w.start for _, w in whole.open_windows()),
        ]
    )


def one_final_row() -> tuple[Log, Row]:
    from fluvial.pipelines.oracle.oracle import Record
    from support.logs import FIELDS

    pipeline = PlannedPipeline(
        source="events", event="test.Event", key=("device",), window=Tumbling(10), aggregates=("count",),
        table=Table("tens", ("device",)), event_time="at", lateness_ms=0, early_ms=0,
    )  # fmt: skip
    event = dict.fromkeys(FIELDS) | {"device": "a", "at": 3}
    records = (
        Record(0, 5, "event", b"a", event),
        Record(1, 15, "event", b"a", event | {"at": 13}),
    )
    log = Log(pipeline, 0, records)
    (row,) = written(log)
    return log, row


def test_undecidable_rows_are_counted_separately() -> None:
    log, row = one_final_row()
    at = ("a",), 0
    newer = found(row | {"window_start": 10, "window_end": 20, "final": False, "source_offset": 7})
    assert compared(log, [found(row), newer]).outcomes == {"equal": 1, "not settled": 1}
    assert compared(log, [], unsettled={at}).outcomes == {"not settled": 1}
    assert compared(log, [found(row, count=9)], unsettled={at}).outcomes == {"not settled": 1}
    early = found(row | {"final": False, "source_offset": 0})
    assert compared(log, [early], in_repair={0}).outcomes == {"awaiting a repair": 1}
    with_events = recompute(log, has_repairs=True)
    assert compared(log, [early], with_events, in_repair={0}).outcomes == {"awaiting a repair": 1}
    assert compared(log, [found(early.columns, count=9)], with_events, in_repair={0}).outcomes == {"different": 1}
    assert compared(log, [early]).outcomes == {"different": 1}
    assert compared(log, [], rejected={at}).outcomes == {"dead-lettered by the sink": 1}
    assert compared(log, [], whole_from={0: 5}).outcomes == {"older than the log": 1}
    replayed = compared(log, [found(row | {"generation": 3, "count": 2})])
    assert (replayed.outcomes, replayed.generations, replayed.problems) == ({"replayed": 1}, {3: 1}, 0)


def test_row_of_an_older_generation_is_wrong_only_if_it_was_recomputed() -> None:
    log, row = one_final_row()
    part = recompute(log, generation=2)
    now = AuditContext(2, {0: 2}, 0)
    comparison = TableComparison(log.pipeline, [part], now, limit=10)
    comparison.row(found(row))
    comparison.row(found(row | {"window_start": 500}))
    comparison.finish()
    assert comparison.outcomes == {"different": 1, "of an older generation": 1}
    assert {d.column for d in comparison.differences} == {"generation", None}


def test_expired_rows_may_be_missing_and_others_need_the_right_expiry() -> None:
    log, row = one_final_row()
    log = replace(log, pipeline=replace(log.pipeline, table=replace(log.pipeline.table, retention_days=1)))
    day = 86_400_000
    missing = TableComparison(log.pipeline, [recompute(log)], AuditContext(0, {0: 2}, 2 * day), limit=10)
    missing.finish()
    assert missing.outcomes == {"expired": 1}
    right = FoundRow(row, dict.fromkeys(STAMPED, row["source_offset"]), expires_ms=row["window_end"] + day + 999)
    assert compared(log, [right]).problems == 0
    assert [d.kind for d in compared(log, [found(row)]).differences] == ["expiry"]


def test_differences_are_counted_beyond_the_limit() -> None:
    log, row = one_final_row()
    comparison = TableComparison(log.pipeline, [recompute(log)], AuditContext(0, {0: 2}, 0), limit=1)
    comparison.row(found(row, count=5, duplicates=3))
    comparison.finish()
    assert (comparison.problems, len(comparison.differences)) == (2, 1)


@given(logs())
def test_replayed_window_includes_late_events(log: Log) -> None:
    if isinstance(log.pipeline.window, Session):
        return
    part = recompute(log, replayed=[WindowStarts()])
    end = log.records[-1].offset if log.records else 0
    # With unlimited lateness and idle timeout, a pipeline aggregates the same events and leaves all windows open.
    patient = replace(log.pipeline, lateness_ms=1 << 60, idle_timeout_ms=1 << 61, early_ms=0)
    whole = run(patient, log.records, upstream_partitions=log.upstream_partitions, exhausted=True)
    assert {row["final"] for row in whole.rows} <= {False}
    for row in whole.rows:
        values = tuple(row[name] for name in log.pipeline.key)
        assert repr(part.replayed_row(values, row["window_start"], offset=end)) == repr(
            row | {"final": True, "source_offset": end}
        )


def test_replayed_rows_are_compared_by_the_lateness_of_their_replay() -> None:
    log, row = one_final_row()
    by_replay = row | {"generation": 3}
    part = recompute(log, replayed=[WindowStarts(0, 10)])
    for lateness, count, fates in (
        ("unlimited", 1, {"equal": 1}),
        ("unlimited", 2, {"different": 1}),
        ("declared", 1, {"equal": 1}),
        ("declared", 2, {"different": 1}),
        ("5000", 2, {"replayed": 1}),
    ):
        compare = compared(log, [found(by_replay, count=count)], part, replays={3: lateness})
        assert (compare.outcomes, compare.generations) == (fates, {3: 1})
    beyond = found(by_replay | {"source_offset": 9})
    assert compared(log, [beyond], part, replays={3: "unlimited"}).outcomes == {"replayed": 1}
    elsewhere = found(by_replay | {"window_start": 500})
    assert compared(log, [found(row), elsewhere], part, replays={3: "unlimited"}).outcomes == {
        "equal": 1,
        "not expected": 1,
    }
