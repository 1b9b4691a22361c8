"""Publish the ticks that close the windows of silent keys (R38, R50)."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from fluvial.base.transport.admin import RIGHTS_HINT
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import PublishError
from fluvial.pipelines.operators.windows.silent_keys import SilentKeys
from fluvial.stream_apps.worker.partition_state import PartitionState

log = logging.getLogger(__name__)

# Silent keys are looked for so many times within `worker.silence_seconds`.
SILENCE_SEARCHES = 6
TICK_TIMEOUT_SECONDS = 10.0
TICK_RETRY_SECONDS = 60.0


@dataclass(slots=True)
class TickPublisher:
    """``publisher`` is not that of the results: without ticks, windows only close later."""

    silence_ms: int
    publisher: Callable[[], Awaitable[Publisher]]
    clock: Callable[[], float]
    _not_before: float = 0.0
    _silent_keys: WeakKeyDictionary[PartitionState, SilentKeys] = field(default_factory=WeakKeyDictionary)

    def silent_keys_of(self, state: PartitionState) -> SilentKeys:
        """Return what finds the ticks for the present stage of a partition."""
        keys = self._silent_keys.get(state)
        if keys is None or keys.stage is not state.stage:
            keys = self._silent_keys[state] = SilentKeys(state.stage)
        return keys

    async def close_silent_keys(self, state: PartitionState) -> None:
        """Publish the ticks that are due in a live partition."""
        if not state.stage.is_backlog and self.clock() >= self._not_before:
            keys = self.silent_keys_of(state)
            await self.publish(state, lambda: keys.closing_ticks(self.silence_ms) + keys.overtaken_ticks())

    async def publish(self, state: PartitionState, find_ticks: Callable[[], list[ProducerRecord]]) -> bool:
        """Return whether there were ticks, and Kafka has acknowledged them."""
        async with state.lock:
            ticks = [] if state.broken else await asyncio.to_thread(find_ticks)
        if not ticks:
            return False
        try:
            publisher = await self.publisher()
            async with asyncio.timeout(TICK_TIMEOUT_SECONDS):
                await (await publisher.publish_records(state.stage.plan.topic, ticks))
        except (PublishError, TimeoutError) as e:
            self._not_before = self.clock() + TICK_RETRY_SECONDS
            reason = e.message if isinstance(e, PublishError) else "no answer"
            log.warning("windows of silent keys stay open, since their ticks failed: %s; %s", reason, RIGHTS_HINT)
            return False
        return True
