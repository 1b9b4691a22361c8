"""Where a copier continues, which time it announces, and what it warns about."""

from dataclasses import replace

import pytest

from fluvial import External, Topic
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.errors import PipelineError
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.positions import CopyPosition
from fluvial.producers.external.progress import CopyCounts, CopyProgress
from fluvial.producers.external.resuming import SourceLostError, resume
from support.external import NOON, NOON_MS, schema_with, source_records

CURRENT, ENDS = CopyPosition("orders", "s1", "t1", {0: 10, 1: 0}), {0: 50, 1: 20}


def resumed(stored: CopyPosition | None, *accepted: str) -> dict[int, int]:
    return dict(resume(stored, CURRENT, ENDS, "earliest", AcceptedGaps(accepted)).offsets)


def test_the_first_copier_begins_where_the_declaration_says() -> None:
    assert resumed(None) == {0: 10, 1: 0}
    assert resume(None, CURRENT, ENDS, "latest", AcceptedGaps()).offsets == ENDS


def test_each_new_copy_begins_at_the_time_of_start_but_none_skips_records_later() -> None:
    def resume_with_time(stored: CopyPosition | None) -> dict[int, int]:
        return dict(resume(stored, CURRENT, ENDS, "2026-03-01", AcceptedGaps(), {0: 40, 1: 20}).offsets)

    assert resume_with_time(None) == resume_with_time(replace(CURRENT, topic_id="t0")) == {0: 40, 1: 20}
    assert resume_with_time(replace(CURRENT, offsets={0: 30})) == {0: 30, 1: 0}


@pytest.mark.parametrize("start", ["2026-03-01T12:00:00Z", "2026-03-01 13:00+01:00", "2026-03-01 12:00"])
def test_start_can_be_a_time(start: str) -> None:
    assert External("orders", start=start).start_ms == 1_772_366_400_000


@pytest.mark.parametrize("start", ["-1d", "now", "2026-13-01"])
def test_start_must_mean_the_same_for_every_copier(start: str) -> None:
    with pytest.raises(PipelineError, match="or a time such as"):
        External("orders", start=start)


def test_an_added_partition_is_copied_from_its_beginning() -> None:
    stored = replace(CURRENT, offsets={0: 30})
    assert resume(stored, CURRENT, ENDS, "latest", AcceptedGaps()).offsets == {0: 30, 1: 0}


@pytest.mark.parametrize(
    ("offset", "message", "next_offset"),
    [(4, "6 offsets were deleted.*`fluvial plan`", 10), (70, "truncated.*--from-available orders:0@70", 50)],
)
def test_missing_records_need_a_decision(offset: int, message: str, next_offset: int) -> None:
    stored = replace(CURRENT, offsets={0: offset, 1: 5})
    with pytest.raises(SourceLostError, match=message):
        resumed(stored)
    assert resumed(stored, "orders:0") == {0: next_offset, 1: 5}


def test_a_recreated_source_needs_a_decision_but_a_lost_copy_is_made_again() -> None:
    stored = CopyPosition("orders", "s0", "t1", {0: 30, 1: 5})
    with pytest.raises(SourceLostError, match="orders was recreated"):
        resumed(stored)
    assert resumed(stored, "all") == resumed(replace(stored, source_id="s1", topic_id="t0")) == {0: 10, 1: 0}


def test_a_copy_has_reached_a_time_when_all_that_the_source_had_then_is_copied() -> None:
    progress = CopyProgress()
    progress.note_commit({0: 0, 1: 0})
    progress.note_ends(NOON_MS - 9_000, {0: 5, 1: 5})
    progress.note_ends(NOON_MS - 1_000, {0: 9, 1: 5})
    progress.note_commit({0: 7, 1: 4})
    assert (progress.copied_until_ms, progress.lag) == (None, 3)
    progress.note_commit({0: 7, 1: 5})
    assert progress.copied_until_ms == NOON_MS - 9_000


@pytest.mark.parametrize(
    ("source", "warning"),
    [
        (External("orders", fields={"x": "mispelt"}), "has had the field x (mispelt)"),
        (External("orders", where={"type": "new"}), "has matched where"),
        (External("orders", fields={"id": "number"}), "does not fit: field id (number) is missing"),
    ],
)
def test_a_wrong_path_causes_one_warning(source: External, warning: str, caplog: pytest.LogCaptureFixture) -> None:
    converter = Converter(Topic("copy", "Order", "id", source=source), schema_with(x=["null", "long"]), JsonFormat(), 1)
    counts = CopyCounts(converter, lambda: NOON_MS)
    for _ in range(3):
        counts.note_conversion(converter.convert(source_records([{"id": "a", "event_time": NOON, "x": 1}] * 600)))
    assert [warning in message for message in caplog.messages] == [True]
