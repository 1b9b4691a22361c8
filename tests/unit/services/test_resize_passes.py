"""A resize only copies the running state again while that shortens the pause of the views."""

import pytest

from fluvial.operations.apply.resize.run import is_worth_another_pass


@pytest.mark.parametrize("pass_seconds", [[], [15], [100, 30], [100, 30, 10]])
def test_passes_go_on_while_they_get_shorter(pass_seconds):
    assert is_worth_another_pass(pass_seconds)


@pytest.mark.parametrize("pass_seconds", [[2], [100, 4], [15, 14], [100, 30, 40], [800, 400, 200, 100]])
def test_passes_end_when_they_are_short_or_no_shorter_or_many(pass_seconds):
    assert not is_worth_another_pass(pass_seconds)
