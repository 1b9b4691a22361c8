"""Internals of CPython's event loop that the simulation relies on: a version that changes one fails here."""

import asyncio
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from fluvial.testing.loop import Process, StuckError, Trace, VirtualLoop, current_process


@pytest.fixture
def loop() -> Iterator[VirtualLoop]:
    loop = VirtualLoop(Trace(), max_steps=100)
    yield loop
    loop.shut_down()


def test_callbacks_run_at_their_virtual_times_unless_they_are_cancelled(loop: VirtualLoop) -> None:
    times = []

    def note_time() -> None:
        times.append(loop.time())

    loop.call_later(7200, note_time)
    loop.call_later(3600, note_time)
    loop.call_later(60, note_time).cancel()
    loop.call_soon(note_time)
    loop.call_soon(note_time).cancel()
    with pytest.raises(StuckError, match="no callback"):
        loop.run_forever()
    assert times == [0, 3600, 7200]
    assert loop.crashes == []


def test_stopped_loop_does_not_advance_its_time(loop: VirtualLoop) -> None:
    loop.call_later(60, Mock())
    loop.stop()
    loop.run_forever()
    assert loop.time() == 0


def test_steps_of_a_task_have_the_context_of_its_process(loop: VirtualLoop) -> None:
    steps = []

    async def main() -> None:
        while True:
            steps.append((loop.time(), current_process()))
            await asyncio.sleep(10)

    process = Process(loop, "worker")
    process.start(main)
    loop.call_at(5, process.pause)
    loop.call_at(25, process.resume)
    loop.call_at(40, process.kill)
    loop.run_until_complete(asyncio.sleep(100))
    assert steps == [(0, process), (25, process), (35, process)]


def test_exception_of_a_callback_is_reported_with_its_handle(loop: VirtualLoop) -> None:
    loop.call_soon(int, "no number")
    loop.run_until_complete(asyncio.sleep(1))
    [crash] = loop.crashes
    assert "ValueError" in crash


def test_task_that_is_left_at_the_end_is_destroyed_silently(loop: VirtualLoop) -> None:
    loop.set_exception_handler(handler := Mock())
    task = loop.create_task(asyncio.sleep(60))
    loop.shut_down()
    task.__del__()
    handler.assert_not_called()


@pytest.mark.parametrize("is_killed", [False, True])
def test_abandoned_generator_is_closed_unless_its_process_is_killed(loop, is_killed, recwarn) -> None:
    closings = []

    async def count():
        try:
            yield 1
        finally:
            closings.append(current_process())

    async def main() -> None:
        await anext(count())
        if is_killed:
            process.kill()
        await asyncio.sleep(1)

    process = Process(loop, "worker")
    process.start(main)
    loop.run_until_complete(asyncio.sleep(2))
    assert closings == ([] if is_killed else [process])
    assert not recwarn.list


def test_shutting_down_also_closes_the_tasks_that_it_causes():
    report = asyncio.sleep(0)

    async def serve():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.shield(report)

    loop = VirtualLoop(Trace(), max_steps=100)
    service = loop.create_task(serve())
    loop.run_until_complete(asyncio.sleep(1))
    loop.shut_down()
    assert service.get_coro().cr_frame is None
    assert report.cr_frame is None
