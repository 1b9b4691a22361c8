"""Erasures and deletions in a routed division, under traffic and faults."""

import pytest

from support.simulated.view_operations import OperatedViews


class RoutedCommands(OperatedViews):
    parallelism = 3


@pytest.mark.trial
@pytest.mark.parametrize("number", range(1, 5))
def test_routed_views_follow_erasures_and_deletions(number: int) -> None:
    deployment = RoutedCommands(number, ["delete", "erase"])

    deployment.run()

    print(deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []
