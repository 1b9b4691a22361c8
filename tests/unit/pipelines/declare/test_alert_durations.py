from datetime import timedelta

import pytest

from fluvial import RateOfChange, Silence
from fluvial.errors import PipelineError


def test_conditions_take_timedeltas() -> None:
    assert Silence(timedelta(minutes=1)) == Silence(60_000)
    rate = RateOfChange(above=1, per_ms=timedelta(seconds=1), within_ms=timedelta(minutes=1))
    assert (rate.per_ms, rate.within_ms) == (1_000, 60_000)


def test_numbers_keep_the_text_by_which_checkpoints_know_a_rule() -> None:
    assert [repr(Silence(n)) for n in (90, 90.0)] == ["Silence(after_ms=90)", "Silence(after_ms=90.0)"]


def test_text_is_no_duration() -> None:
    with pytest.raises(PipelineError, match="'3h' is not a duration"):
        Silence("3h")
