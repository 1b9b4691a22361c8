"""A sink's regular check for lost stores costs the same with any number of tables."""

from unittest import mock

from fluvial.base.diagnostics import metrics
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.deployment.stores.losses import Loss, StoreCheck
from fluvial.deployment.stores.watch import TABLES_PER_CHECK, StoreWatch
from fluvial.settings import Settings

NAMES = [f"view_{number}" for number in range(TABLES_PER_CHECK + 1)]


def test_tables_take_turns_after_a_check_of_all():
    check = mock.Mock(failed_names=set(), list_names=lambda: NAMES, find_losses=mock.Mock(return_value=[]))
    watch = StoreWatch(check)
    watch.check()
    for _ in range(3):
        watch.check_next_tables()
    assert [call.args[0] for call in check.find_losses.mock_calls] == [None, NAMES[:-1], NAMES[-1:], NAMES[:-1]]


def test_loss_is_reported_until_the_next_turn_of_its_table():
    loss = Loss(NAMES[0], "table lost", "it was emptied", 0, stops_services=False)
    watch = StoreWatch(
        mock.Mock(failed_names=set(), list_names=lambda: NAMES, find_losses=mock.Mock(side_effect=[[loss], [], []]))
    )
    for count in (1, 1, 0):
        watch.check_next_tables()
        assert list(watch.collect()) == [metrics.MetricFamily(metrics.SINK_LOSSES, {(): count})]


def test_a_revision_checks_only_new_rebuilt_and_lost_tables():
    def create_check(names, rebuilds, losses):
        check = StoreCheck(Settings(), mock.Mock(), DeploymentRecord(rebuilds=rebuilds), mock.Mock(), mock.Mock())
        check.list_names = lambda: names
        check.find_losses = mock.Mock(return_value=losses)
        return check

    loss = Loss("lost", "table lost", "it was emptied", 0, stops_services=False)
    watch = StoreWatch(create_check(["same", "edited", "lost"], {}, [loss]))
    check = create_check(["same", "edited", "lost", "new"], {"edited": Rebuild("", 1)}, [])
    with mock.patch.object(StoreCheck, "is_provisioned", True):
        watch.check()
        watch.replace_check(check)
    check.find_losses.assert_called_once_with(["edited", "new", "lost"])
    assert list(watch.collect()) == [metrics.MetricFamily(metrics.SINK_LOSSES, {(): 0})]
