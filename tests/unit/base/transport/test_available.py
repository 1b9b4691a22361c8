"""Accept gaps in the log: each one once, and with a clear message."""

import pytest

from fluvial.base.transport.gaps import AcceptedGaps, Gap, GapPolicy
from fluvial.errors import SettingsError

GAP = Gap("iot.readings", 3, 18_234, 20_011, 43_127, 1_767_225_600_000)


@pytest.mark.parametrize("choice", ["iot.readings:3", "iot.readings:3@18234", "all"])
def test_gap_is_accepted_once(choice: str) -> None:
    chosen = AcceptedGaps(["social.posts:3", choice])
    assert chosen.accepts(GAP)
    assert not chosen.accepts(GAP)


@pytest.mark.parametrize("choice", ["iot.readings:2", "iot.readings:3@18235", "iot:3", "social.posts:3"])
def test_other_gap_is_not_accepted(choice: str) -> None:
    assert not AcceptedGaps([choice]).accepts(GAP)
    assert not AcceptedGaps().accepts(GAP)


def test_later_gap_of_a_started_partition_is_not_accepted() -> None:
    chosen = AcceptedGaps(["all"])
    chosen.settle("iot.readings", 3)
    assert not chosen.accepts(GAP)
    assert chosen.accepts(Gap("iot.readings", 2, 0, 1, 2))


@pytest.mark.parametrize("choice", ["", "iot.readings", "iot.readings:x", "iot.readings:3@", "ALL", "a b:1"])
def test_invalid_choice_is_rejected(choice: str) -> None:
    with pytest.raises(SettingsError, match="is not a partition"):
        AcceptedGaps([choice])


def test_message_names_the_missing_and_the_available_offsets() -> None:
    assert str(GAP) == (
        "cannot read iot.readings[3] from offset 18234: the log has the offsets 20011 to 43126; "
        "1777 offsets were deleted unread; the first remaining record is from 2026-01-01T00:00:00Z"
    )
    assert "the log is empty; 5 offsets were deleted unread" in str(Gap("t", 0, 5, 10, 10))
    assert "offsets 0 to 9; it was truncated, or" in str(Gap("t", 0, 11, 0, 10))
    assert AcceptedGaps([GAP.choice]).accepts(GAP)


def test_truncated_log_is_accepted_only_if_rereading_changes_nothing() -> None:
    recreated = Gap("t", 0, 11, 0, 10)
    assert not GapPolicy(AcceptedGaps(["all"])).accepts(recreated)
    assert GapPolicy(AcceptedGaps(["all"]), rereads=True).accepts(recreated)
