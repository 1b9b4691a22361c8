"""The lag of tasks counts events, however few packs have them."""

from unittest.mock import Mock

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.settings import Settings
from fluvial.stream_apps.views.routing.lag import TaskLag
from support.routed_tasks import Tasks


async def measure(stages):
    """Return the lag by topic, and that for autoscalers."""
    extension = TaskLag(Mock(context=Mock(stages=dict(enumerate(stages)))), Settings())
    await extension._measure()
    by_topic, total = extension.collect_metrics()
    return {topic: lag for (_, topic), lag in by_topic.samples.items()}, total.samples[()]


async def test_lags_of_all_workers_add_up_to_the_unprocessed_events(monkeypatch):
    tasks = Tasks(tasks=3)
    topic = tasks.table.topic
    ends = {(topic, 0): 600_100, (topic, 1): 300_000}
    admin = Mock(find_partition_counts=lambda topics: {topic: 2}, last_stable_offsets=lambda places: ends)
    monkeypatch.setattr(KafkaAdmin, "connect", lambda *_: admin)
    tasks.route(tasks.encode([{"k": str(number), "n": number} for number in range(100)]))

    assert await measure(tasks.stages[:2]) == ({tasks.table.task_topic: 600_000}, 600_000)
    assert await measure(tasks.stages[2:]) == ({tasks.table.task_topic: 300_000}, 300_000)
    assert await measure([]) == ({}, 0)
