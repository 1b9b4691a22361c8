"""Ends the wait of a command for a service that has paused a partition at a bad range. The wait could last for days.

The service reports the range in the metadata of its commits.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import TYPE_CHECKING

from fluvial.base.transport.bad_ranges import BadRange, BadRangeError
from fluvial.settings import KafkaSettings

if TYPE_CHECKING:
    from fluvial.base.transport.groups import GroupPosition
    from fluvial.base.transport.passed_ranges import PassedRanges

# After a new declaration or a start, a service needs some seconds until it has tried the range again.
PATIENCE_SECONDS = 10.0


class PauseWatch:
    """Watches the commits of a group for pauses. Pass it the newest positions at each poll; it reads Kafka if any is paused."""

    def __init__(self, kafka: KafkaSettings) -> None:
        self._kafka = kafka
        self._paused_since: dict[tuple[BadRange, int, int], float] = {}

    @cached_property
    def _passed(self) -> "PassedRanges":
        from fluvial.base.transport.passed_ranges import PassedRanges  # loads numba

        return PassedRanges(self._kafka)

    def measure_pauses(self, positions: Iterable["GroupPosition"]) -> dict[BadRange, float]:
        """Return the bad ranges that are not passed, and for how many seconds their partitions were seen to stand there."""
        now = self._kafka.clients.clock()
        pauses = [(bad_range, at.committed, at.revision) for at in positions if (bad_range := at.notes.bad_range)]
        self._paused_since = {pause: self._paused_since.get(pause, now) for pause in pauses}
        if not pauses:
            return {}
        self._passed.refresh()
        return {one: now - since for (one, _, _), since in self._paused_since.items() if not self._passed.covers(one)}

    def require_no_pause(self, positions: Iterable["GroupPosition"]) -> None:
        """Raise a `BadRangeError` if a partition has stood at a bad range for `PATIENCE_SECONDS`."""
        for bad_range, seconds in self.measure_pauses(positions).items():
            if seconds >= PATIENCE_SECONDS:
                raise BadRangeError(bad_range)
