"""When routers forward marks, and what they tell their worker."""

import asyncio
import random
import time
from unittest.mock import Mock

from fluvial.base.transport.messages import PlainRecord
from fluvial.settings import Settings
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.forwarded_marks import ForwardedMark, read_forwarded_marks, via_router
from fluvial.stream_apps.views.messages.marks import EPOCH_HEADER, mark_record, refresh_mark
from fluvial.stream_apps.views.routing.extension import STALLED_SECONDS, Routers
from fluvial.stream_apps.views.routing.mark_queue import MarkQueue
from fluvial.stream_apps.worker.app import Worker
from support.routed_tasks import NOW_MS, Tasks, fetch


def test_mark_does_not_wait_for_the_backlog_that_has_followed_it():
    marks = MarkQueue()
    for end in range(100, 1_000, 100):
        marks.note_ends([end, end])
    marks.extend([ForwardedMark(150, ["mark"])])
    marks.note_ends([1_000, 1_000])

    assert marks.take_due([300, 299]) == []
    assert marks.take_due([300, 300]) == ["mark"]
    assert not marks


def test_marks_keep_their_order_and_follow_all_earlier_records():
    rng = random.Random(1)
    marks = MarkQueue()
    # The first partition has only marks. Each holds the end that the second had before it.
    log = []
    forwarded = []
    end = fetched_marks = routed_offset = 0
    for _ in range(1_000):
        outdated_end = end
        end += rng.randrange(3)
        if rng.random() < 0.5:
            log.append(ForwardedMark(len(log), [end]))
        marks.note_ends([len(log), outdated_end])
        batch = log[fetched_marks : fetched_marks + rng.randrange(3)]
        marks.extend(batch)
        fetched_marks += len(batch)
        routed_offset = min(routed_offset + rng.randrange(4), end)
        forwarded += marks.take_due([fetched_marks, routed_offset])
        assert max(forwarded, default=0) <= routed_offset
    marks.extend(log[fetched_marks:])
    marks.note_ends([len(log), end])

    assert forwarded + marks.take_due([len(log), end]) == [mark.records[0] for mark in log]


def test_barriers_that_are_due_together_become_one():
    tasks = Tasks()
    plan = tasks.stages[0].plan

    def barrier(view, epoch):
        return [refresh_mark(plan, task, {view: 0}, epoch) for task in range(3)]

    expiry = [mark_record(plan, task, RETENTION_HEADER, b"1") for task in range(3)]
    written = [barrier("v", 7), expiry, barrier("v", 9), barrier("other", 5), expiry, barrier("v", 8)]
    wrapped = [via_router(plan, records).records[0] for records in written]
    log = [PlainRecord(0, NOW_MS + number, one.key, None, one.headers) for number, one in enumerate(wrapped)]
    marks = MarkQueue()
    marks.extend(read_forwarded_marks(fetch(log), tasks.table))
    marks.note_ends([len(log)])

    forwarded = [(one.partition, dict(one.headers).get(EPOCH_HEADER)) for one in marks.take_due([len(log)])]

    assert forwarded == [(task, epoch) for epoch in (None, b"9", b"5", None) for task in range(3)]


def open_routers(router):
    routers = Routers(Mock(), Settings(), Mock(), None)
    router.route.table.task_topic = "orders.fluvial-tasks.1"
    routers._context.clients.wall_clock = time.time
    routers._running["task"] = Mock(router=router, plan=Mock(origin_topic="orders"), has_lost_task=False)
    return routers


def test_worker_is_not_ready_while_a_router_stands_still():
    router = Mock(round_ended_at=time.time())
    worker = Mock(context=Mock(extensions=[open_routers(router)]), group_metrics=Mock(not_ready_reason=lambda: None))
    assert Worker.not_ready_reason(worker) is None

    router.round_ended_at -= STALLED_SECONDS + 1
    assert "the router of orders has made no progress" in Worker.not_ready_reason(worker)


def test_starting_router_is_behind_any_end():
    assert list(open_routers(Mock(position=[])).list_positions().values()) == [-1]


async def test_router_only_ends_by_its_own_cancellation(monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.views.routing.extension.RETRY_SECONDS", 0)
    routers = open_routers(Mock())
    routers._context.clients.clock = time.monotonic
    requests = asyncio.Queue()

    async def route():
        request = asyncio.Future()
        requests.put_nowait(request)
        await request

    task = asyncio.create_task(routers._retry(routers._running["task"], route))
    (await requests.get()).cancel()
    repeated = asyncio.create_task(requests.get())
    await asyncio.wait([task, repeated], return_when=asyncio.FIRST_COMPLETED)
    assert not task.done()

    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
