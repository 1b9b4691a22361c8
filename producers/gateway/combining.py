"""Validates the events of concurrent small requests as one batch, and gives each request its own part of the result.

A "check", which validates and encodes events, costs about as much for one event as for a hundred. So after each check, the
gateway collects requests for a moment. A request that finds the gateway idle does not wait.

A ``prefix`` is what the record keys of a sender must begin with. The "notes" of records are the headers that they will get.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

from fluvial.producers.gateway.idempotency import RecordContents
from fluvial.producers.gateway.record_notes import NO_NOTES, RecordNotes
from fluvial.producers.gateway.validation import EventValidator, KeyPrefix, RejectedEvent, ValidatedBatch

COLLECT_SECONDS = 0.01
# The event loop checks so many events in a few milliseconds.
MAX_COMBINED_EVENTS = 1_000

# Validates a batch. It gets the events of any number of requests, and the time in epoch ms.
ValidateItems = Callable[[EventValidator, Sequence[Any], int, KeyPrefix], ValidatedBatch]


def validate_objects(
    validator: EventValidator, objects: Sequence[Any], now_ms: int, prefix: KeyPrefix
) -> ValidatedBatch:
    """Validate events that are parsed JSON values."""
    return validator.from_objects(objects, now_ms, prefix=prefix)


@dataclass(slots=True)
class EventList:
    """The check of a request whose events can be combined with all others that have the same ``validate``.

    ``positions`` has the index under which the sender knows each item, if that is not its own.
    """

    items: Sequence[Any]
    validate: ValidateItems = validate_objects
    positions: Sequence[int] | None = None

    def __call__(self, validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
        """Check these events alone."""
        checked = self.validate(validator, self.items, now_ms, prefix)
        return replace(checked, rejected=tuple(self.locate(event, event.index) for event in checked.rejected))

    def locate(self, event: RejectedEvent, item: int) -> RejectedEvent:
        """Return the rejection of an item with the index under which the sender knows that item."""
        return replace(event, index=item if self.positions is None else self.positions[item])


# The records of the valid events of a request with their notes, and its rejected events.
CheckedEvents = tuple[RecordContents, RecordNotes, tuple[RejectedEvent, ...]]
_Request = tuple[EventList, str, "asyncio.Future[CheckedEvents | None]"]


class RequestCombiner:
    """Collects small requests, and checks those with the same topic and format together. Belongs to one event loop."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._groups: dict[tuple[EventValidator, ValidateItems], list[_Request]] = {}
        self._events = 0
        self._is_collecting = False
        self._had_requests = False

    def add(
        self, validator: EventValidator, events: EventList, prefix: str
    ) -> "asyncio.Future[CheckedEvents | None] | None":
        """Return the future result of a request. If there is none, or its result is None, the caller checks the events alone."""
        if not self._is_collecting:
            self._start_collecting()
            return None
        result: asyncio.Future[CheckedEvents | None] = self._loop.create_future()
        self._groups.setdefault((validator, events.validate), []).append((events, prefix, result))
        self._events += len(events.items)
        if self._events >= MAX_COMBINED_EVENTS:
            # Not at once: with its result ready, this request would overtake the earlier ones.
            self._events = 0
            self._loop.call_soon(self._check_all)
        return result

    async def let_earlier_requests_pass(self) -> None:
        """Return when the collected requests have got their results, so that a stream's batches keep their order."""
        if self._is_collecting:
            self._check_all()
            await asyncio.sleep(0)

    def _start_collecting(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_collecting = True
        self._loop.call_later(COLLECT_SECONDS, self._end_collecting)

    def _end_collecting(self) -> None:
        # The senders of the last batch may only just have got their answers.
        self._is_collecting = bool(self._groups) or self._had_requests
        self._had_requests = bool(self._groups)
        if self._is_collecting:
            self._start_collecting()
            self._check_all()

    def _check_all(self) -> None:
        groups, self._groups, self._events = self._groups, {}, 0
        for (validator, validate), requests in groups.items():
            parts: Sequence[CheckedEvents | None]
            try:
                parts = _check_together(validator, validate, requests, self._clock_ms())
            except Exception:  # noqa: BLE001 – alone, only the request that causes it gets the error
                parts = [None] * len(requests)
            for (_, _, result), part in zip(requests, parts, strict=True):
                if not result.cancelled():
                    result.set_result(part)


def _check_together(
    validator: EventValidator, validate: ValidateItems, requests: Sequence[_Request], now_ms: int
) -> list[CheckedEvents]:
    items = [item for events, _, _ in requests for item in events.items]
    prefixes = [prefix for events, prefix, _ in requests for _ in events.items]
    checked = validate(validator, items, now_ms, prefixes if any(prefixes) else "")
    starts = [0, *accumulate(len(events.items) for events, _, _ in requests)]
    rejections: dict[int, list[RejectedEvent]] = {}
    for event in checked.rejected:
        number = bisect_right(starts, event.index) - 1
        rejections.setdefault(number, []).append(requests[number][0].locate(event, event.index - starts[number]))
    records = checked.list_records()
    parts: list[CheckedEvents] = []
    end = 0
    for number, (events, _, _) in enumerate(requests):
        rejected = tuple(rejections.get(number, ()))
        start, end = end, end + len(events.items) - len(rejected)
        notes = NO_NOTES if checked.notes is NO_NOTES else checked.notes.cut(start, end, starts[number])
        parts.append((records[start:end], notes, rejected))
    return parts
