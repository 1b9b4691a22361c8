"""A sink's regular check for lost stores costs the same with any number of tables."""

from unittest import mock

from fluvial.diagnostics import metrics
from fluvial.operations.stores.losses import Loss
from fluvial.operations.stores.watch import TABLES_PER_CHECK, StoreWatch

NAMES = [f"view_{number}" for number in range(TABLES_PER_CHECK + 1)]


def test_tables_take_turns_after_a_check_of_all():
    check = mock.Mock(list_names=lambda: NAMES, find_losses=mock.Mock(return_value=[]))
    watch = StoreWatch(check)
    watch.check()
    for _ in range(3):
        watch.check_next_tables()
    assert [call.args[0] for call in check.find_losses.mock_calls] == [None, NAMES[:-1], NAMES[-1:], NAMES[:-1]]


def test_loss_is_reported_until_the_next_turn_of_its_table():
    loss = Loss(NAMES[0], "table lost", "it was emptied", 0, stops_services=False)
    watch = StoreWatch(mock.Mock(list_names=lambda: NAMES, find_losses=mock.Mock(side_effect=[[loss], [], []])))
    for count in (1, 1, 0):
        watch.check_next_tables()
        assert list(watch.collect()) == [metrics.MetricFamily(metrics.SINK_LOSSES, {(): count})]
