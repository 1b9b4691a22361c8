"""`fluvial apply` tells outdated workers from the checkpoints that they have left behind."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.group_members import GroupDescription
from fluvial.base.transport.groups import GroupPosition
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.progress import Backlog
from fluvial.operations.running import waiting
from fluvial.settings import Clients, Settings
from fluvial.stream_apps.plan.graph import Catalog

LEFT_OUT = Backlog("hours", done=0, total=40, is_outdated=True)


class VirtualTime:
    def __init__(self):
        self.seconds = 0.0
        self.settings = Settings().with_clients(Clients(clock=self.monotonic, sleep=self.sleep))

    def monotonic(self):
        return self.seconds

    def sleep(self, seconds):
        self.seconds += seconds


@pytest.fixture
def clock(monkeypatch):
    admin = SimpleNamespace(describe_group=lambda _: GroupDescription("stable", {"member": "host"}))
    monkeypatch.setattr(KafkaAdmin, "connect", lambda _: admin)
    monkeypatch.setattr(waiting, "has_waiting_workers", lambda _: False)
    return VirtualTime()


def wait_for_workers(clock, poll, *, restarts_them=False):
    steps = []
    services = waiting.Services(clock.settings, Catalog([]), steps.append)
    if restarts_them:
        services.wait_until_gone({"former member": "workers on host"})
    services.wait_for_workers(SimpleNamespace(poll=poll))
    return steps


def test_new_workers_get_time_to_replace_the_checkpoints_of_outdated_ones(clock):
    steps = wait_for_workers(clock, lambda: LEFT_OUT if clock.seconds < 30 else None)

    assert "waiting for workers that run it" in str(steps[0])
    assert "the workers have caught up" in str(steps[-1])


@pytest.mark.parametrize(("restarts_them", "most_seconds"), [(False, 60), (True, 0)])
def test_workers_that_stay_outdated_are_reported(clock, restarts_them, most_seconds):
    with pytest.raises(UnfinishedError, match="workers leave hours out"):
        wait_for_workers(clock, lambda: LEFT_OUT, restarts_them=restarts_them)

    assert clock.seconds <= most_seconds


def test_rebuild_without_services_also_writes_the_new_rows_of_other_views(clock, monkeypatch):
    ends = {"edited": 1, "behind": 1, "current": 0}
    views = [SimpleNamespace(name=name, result_topic=name, declared=Mock(alert=None)) for name in ends]
    monkeypatch.setattr(waiting, "read_deployment", lambda _: Mock(is_held=lambda name: name == "edited"))
    monkeypatch.setattr(waiting.Services, "_has_workers", lambda _: False)
    services = waiting.Services(clock.settings, Mock(select_views=lambda _: views), Mock())
    services._progress = Mock(
        read_sink_positions=lambda _, topics: [GroupPosition(one, 0, 0, 0, ends[one]) for one in topics]
    )
    services._run_workers = AsyncMock()
    services.wait_for_sinks = Mock()

    services.wait_for_workers(SimpleNamespace(poll=lambda: LEFT_OUT), written_views=["edited"])

    services.wait_for_sinks.assert_called_once_with(["behind"])
