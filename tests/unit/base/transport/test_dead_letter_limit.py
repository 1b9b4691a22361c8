"""The limit that pauses a partition if most records are bad, and the notes in which services say so."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.diagnostics.housekeeping import LastingFailure
from fluvial.base.formats.columnar.records import RowError
from fluvial.base.transport import look_ahead
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.commit_notes import NO_NOTES, CommitNotes, append_notes, encode_notes, read_notes
from fluvial.base.transport.dead_letter_limit import CheckedRecords, DeadLetterLimit, SuspectBatchError
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.passed_ranges import PassedRange, PassedRanges
from fluvial.settings import WorkerSettings

NOW_MS = 1_780_000_000_000


def check(bad, first_offset=0, time_ms=NOW_MS):
    records = [PlainRecord(first_offset + row, time_ms, None, b"x", ()) for row in range(len(bad))]
    errors = [RowError(row, "decode", "BadMagic", "no frame") for row in np.flatnonzero(bad).tolist()]
    return CheckedRecords(columns_of("t", 0, records, first_offset + len(bad)), errors)


def refuse(limit, batch):
    with pytest.raises(BadRangeError) as raised:
        limit.note(batch)
    return raised.value.bad_range


@given(st.lists(st.lists(st.booleans(), min_size=1, max_size=12), max_size=12), st.integers(1, 8))
def test_consecutive_bad_records_are_counted_across_batches(batches, run):
    limit = DeadLetterLimit(ratio=1.0, run=run)
    in_a_row = 0
    for bad in batches:
        longest = 0
        for is_bad in bad:
            in_a_row = in_a_row + 1 if is_bad else 0
            longest = max(longest, in_a_row)
        if longest >= run:
            assert refuse(limit, check(bad)).excess == f"{longest} bad records in a row"
            return
        limit.note(check(bad))


def test_only_a_higher_share_than_the_ratio_exceeds_the_limit():
    limit = DeadLetterLimit(ratio=0.5, run=10_000)
    limit.note(check([row % 2 == 0 for row in range(20_000)]))
    assert "of 10,000 records are bad" in refuse(limit, check([row % 3 > 0 for row in range(10_000)])).excess


def test_few_bad_records_at_the_start_do_not_exceed_the_limit():
    DeadLetterLimit(ratio=0.5, run=10_000).note(check([True] * 9 + [False]))


def test_the_highest_limits_take_every_record():
    settings = WorkerSettings(dead_letter_ratio=1, dead_letter_run=10**9)
    limit = DeadLetterLimit(ratio=settings.dead_letter_ratio, run=settings.dead_letter_run)
    limit.examined_before = 0
    limit.note(check([True] * 30_000))
    assert limit.bad_range is None


def test_the_error_has_the_range_the_first_error_and_the_command():
    error = BadRangeError(refuse(DeadLetterLimit(ratio=1, run=3), check([False, True, True, True], 10)))
    assert "from t[0]@11 to at least t[0]@13; the first fails with BadMagic: no frame" in error.message
    assert "`fluvial dead-letters discard t --bad-range`" in error.hint


def test_a_pause_outlasts_a_restart_with_smaller_batches_until_its_records_are_valid():
    bad_range = refuse(DeadLetterLimit(ratio=1, run=3), check([True] * 3))
    successor = DeadLetterLimit(ratio=1, run=3)
    successor.restore(bad_range)
    assert refuse(successor, check([True])) == bad_range
    successor.note(check([False, False]))
    assert successor.bad_range is None


def test_other_limits_judge_a_range_again():
    successor = DeadLetterLimit(ratio=1, run=4)
    successor.restore(refuse(DeadLetterLimit(ratio=1, run=3), check([True] * 3)))
    successor.note(check([True] * 3))


def test_a_passed_range_does_not_cover_later_records_or_a_later_topic():
    passed = PassedRanges()
    limit = DeadLetterLimit(ratio=1, run=3, passed=passed)
    refuse(limit, check([True] * 10))
    passed.ranges = [PassedRange("t", [10], NOW_MS)]
    limit.note(check([True] * 10))
    assert refuse(limit, check([True] * 3, 10)).first.offset == 10
    refuse(DeadLetterLimit(ratio=1, run=3, passed=passed), check([True] * 3, time_ms=NOW_MS + 1))


def test_a_reader_that_can_look_ahead_pauses_before_the_first_dead_letter():
    limit = DeadLetterLimit(ratio=1 / 2, run=500)
    limit.examined_before = 0
    first, second = check([True] * 300), check([True] * 300, 300)
    with pytest.raises(SuspectBatchError):
        limit.note(first)
    assert limit.needs_more([first])
    assert not limit.needs_more([first, check([False] * 400, 300)])
    with pytest.raises(BadRangeError, match=r"from t\[0\]@0 "):
        limit.needs_more([first, second])


async def test_a_slow_reader_does_not_take_its_own_delay_for_the_end_of_a_burst(monkeypatch):
    monkeypatch.setattr(look_ahead, "QUIET_SECONDS", 0)

    async def read_batch(offset):
        await asyncio.sleep(0.01)
        return SimpleNamespace(first_offset=offset, next_offset=offset + 200, log_end=600)

    limit = DeadLetterLimit(ratio=1 / 2, run=500)
    with pytest.raises(BadRangeError, match=r"from t\[0\]@0 "):
        await look_ahead.look_ahead(
            limit, check([True] * 200), read_batch, lambda one: check([True] * 200, one.first_offset), 600
        )


def test_a_few_bad_records_are_only_suspect_if_they_are_the_first_for_a_long_time():
    limit = DeadLetterLimit(ratio=1 / 2, run=500)
    limit.examined_before = 0
    limit.note(check([True]))
    limit.note(check([True] * 5, 1))
    limit.note(check([False] * 10_000, 6))
    with pytest.raises(SuspectBatchError):
        limit.note(check([True] * 5, 10_006))


@pytest.mark.parametrize("metadata", ["", "\0", "r3;\0", "v1:abc\0"])
def test_notes_are_read_back_behind_other_metadata(metadata):
    bad_range = refuse(DeadLetterLimit(ratio=1, run=1), check([True]))
    notes = CommitNotes(bad_range, (LastingFailure("sales", 120, "rows stay", "no disk"),))
    assert read_notes(append_notes(metadata, encode_notes(notes, 1_024))) == notes
    assert read_notes(metadata) == NO_NOTES


def test_notes_leave_out_the_failures_that_do_not_fit():
    failure = LastingFailure("", 60, "rows stay", "")
    failures = tuple(replace(failure, subject=f"view_{n}", error=f"{n**40}" * 20) for n in range(500))
    text = encode_notes(CommitNotes(None, failures), 1_024)
    assert len(text) <= 1_024
    assert read_notes(text).failures[0].subject == "view_0"
