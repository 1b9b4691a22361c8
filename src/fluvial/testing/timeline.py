"""Timelines for `fluvial.testing.run`: lists of `At`, whose inputs arrive at different times.

Between two moments the clock advances, so events and rows can expire. This module checks a timeline, and has the worker in memory
that follows its clock.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from typing import Any

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.errors import PipelineError
from fluvial.testing.inputs import TopicInput, name_inputs
from fluvial.testing.memory import MemoryWorker, milliseconds


@dataclass(frozen=True, slots=True)
class At:
    """A moment of a timeline for `run`: the clock advances to ``time``, old events expire, and then ``events`` arrive.

    The clock is the broker's. It moves the horizons of tables, is ``now()`` in views, and removes the rows of a view that are
    past its own ``retention``. As in production, the first import of a table counts in full, however old its events are.

    Attributes:
        time: a datetime, a text like ``2026-03-01T12:00:00Z`` or epoch milliseconds; not before the previous moment.
        events: in any form that `run` takes, usually a dict by table. Without any, only time passes.
    """

    time: datetime | str | int
    events: "TopicInput | Mapping[str, TopicInput] | None" = None


@dataclass(frozen=True, slots=True)
class Arrival:
    """A checked `At`, with its inputs by topic or table."""

    time_ms: int
    inputs: Mapping[Any, TopicInput]


def is_timeline(given: object) -> bool:
    """Return whether the input of `run` is meant as a timeline."""
    return isinstance(given, At) or (isinstance(given, list) and any(isinstance(item, At) for item in given))


def list_arrivals(timeline: At | Sequence[object], topic: str | None, until_ms: int | None) -> list[Arrival]:
    """Return the moments of a timeline.

    Raises:
        PipelineError: it has other items, or goes back in time.
    """
    moments = [timeline] if isinstance(timeline, At) else timeline
    arrivals = [_read_moment(number, moment, topic) for number, moment in enumerate(moments)]
    for number, (earlier, later) in enumerate(pairwise(arrivals), 1):
        if later.time_ms < earlier.time_ms:
            raise PipelineError(
                f"item {number} of the timeline goes back from {iso_from_ms(earlier.time_ms)} to {iso_from_ms(later.time_ms)}",
                hint="sort it by the time of arrival; a late event has an old time of its own, in a later At",
            )
    if until_ms is not None and until_ms < arrivals[-1].time_ms:
        raise PipelineError(
            f"until is {iso_from_ms(until_ms)}, but the timeline ends at {iso_from_ms(arrivals[-1].time_ms)}",
            hint="give a later time, or leave it out",
        )
    return arrivals


def _read_moment(number: int, moment: object, topic: str | None) -> Arrival:
    if not isinstance(moment, At):
        raise PipelineError(
            f"item {number} of the timeline is a {type(moment).__name__}, not an At",
            hint='say when it arrives, as in At("2026-03-01T12:00:00Z", {"table": [event]})',
        )
    time_ms = milliseconds(moment.time)
    if not isinstance(time_ms, int) or time_ms < 0:
        raise PipelineError(
            f"item {number} of the timeline has a {type(moment.time).__name__} that is no time from 1970 on",
            hint='begin with a datetime or a text, as in At("2026-03-01T12:00:00Z", events)',
        )
    return Arrival(time_ms, {} if moment.events is None else name_inputs(moment.events, topic))


class TimelineWorker(MemoryWorker):
    """A `MemoryWorker` whose clock advances. ``_views`` has its stand-ins for Cassandra's tables, in which rows can expire."""

    def wait_until(self, time_ms: int) -> None:
        """Process what has arrived, and then what the new time causes, before any further record arrives."""
        self.catch_up()
        self.now_ms = time_ms
        for table in self._views.values():
            table.advance_clock(time_ms)
        self.catch_up()

    def _needs_clock(self) -> bool:
        return True
