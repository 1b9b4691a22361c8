"""The clock of a view waits for its copier, and a long wait is logged."""

from unittest.mock import Mock

from fluvial.base.transport.groups import GroupPosition
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.views.scheduling import copier_watch


def test_wait_for_a_copier_is_logged_once_a_minute_until_it_ends(monkeypatch, caplog):
    read_positions = Mock(return_value=[GroupPosition("source", 0, committed=3, begin=0, end=5)])
    monkeypatch.setattr(copier_watch, "GroupProgress", lambda *_: Mock(read_stable_positions=read_positions))
    view = Mock(tables={"copy": Mock(topic="copy")})
    clock = Mock()
    watch = copier_watch.CopierWatch(KafkaSettings(), clock)

    def poll_during(seconds):
        for second in seconds:
            clock.return_value = second
            watch.poll({"copy": "source"})
        return watch.list_waiting_views([view])

    assert poll_during(range(1_000, 1_150)) == {view.name}
    read_positions.return_value = [GroupPosition("source", 0, committed=5, begin=0, end=5)]
    assert poll_during(range(1_150, 1_300)) == set()
    assert caplog.text.count("wait for the copier of source") == 2
