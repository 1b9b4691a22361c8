"""Ending the tasks of a copier."""

import asyncio
from contextlib import suppress

import pytest

from fluvial.producers.external import tasks


async def test_a_task_that_swallows_its_cancellation_still_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "REPEAT_SECONDS", 0.01)

    async def stubborn() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def fail() -> None:
        raise ValueError("first")

    with pytest.raises(ValueError, match="first"):
        await asyncio.wait_for(tasks.first_of(stubborn(), fail()), 30)
    assert asyncio.all_tasks() == {asyncio.current_task()}
