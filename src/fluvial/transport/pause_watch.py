"""Ends the wait of a command for a partition that is paused at a bad range. The wait could last for days."""

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from fluvial.settings import KafkaSettings
from fluvial.transport.bad_ranges import BadRange, BadRangeError

if TYPE_CHECKING:
    from fluvial.transport.groups import GroupPosition

# After a new declaration or a start, a service needs some seconds until it has tried the range again.
PATIENCE_SECONDS = 10.0


def find_pauses(kafka: KafkaSettings, positions: Iterable["GroupPosition"]) -> list[tuple["GroupPosition", BadRange]]:
    """Return the paused ones among some positions, with their ranges, unless these are passed. Blocking if there are any."""
    paused = [(at, bad_range) for at in positions if (bad_range := at.notes.bad_range)]
    if not paused:
        return []
    from fluvial.transport.passed_ranges import PassedRanges  # loads numba

    passed = PassedRanges(kafka)
    passed.refresh()
    return [(at, bad_range) for at, bad_range in paused if not passed.covers(bad_range)]


class PauseWatch:
    """Follows the commits for which one command waits."""

    def __init__(self, kafka: KafkaSettings) -> None:
        self._kafka = kafka
        self._paused_since: dict[tuple[BadRange, int, int], float] = {}

    def require_no_pause(self, positions: Iterable["GroupPosition"]) -> None:
        """Take the newest positions. Blocking.

        Raises:
            BadRangeError: one has stood at a bad range for `PATIENCE_SECONDS`.
        """
        now = time.monotonic()
        paused = {(bad_range, at.committed, at.revision): at for at in positions if (bad_range := at.notes.bad_range)}
        self._paused_since = {pause: self._paused_since.get(pause, now) for pause in paused}
        lasting = [paused[pause] for pause, since in self._paused_since.items() if now >= since + PATIENCE_SECONDS]
        for _, bad_range in find_pauses(self._kafka, lasting):
            raise BadRangeError(bad_range)
