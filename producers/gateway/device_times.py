"""Gives times and sequence numbers to the events of devices that have no clock, a wrong one or a coarse one. No I/O.

The gateway's validation rejects implausible times, which suits senders that get a response and may send old events. A "live
message" is different: its device reports over MQTT or through a payload mapping, gets no response, and has just measured what it
reports. So the time of receipt replaces a missing or implausible time.

A "series" is what successive events are about, such as one metric of one sensor. Different events of a series at the same time
must not look like duplicates, so they get different microseconds, sequence numbers or retry ids. The ``origin`` of an event is
the series and time from which its retry id is computed.
"""

import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import count
from typing import Any

from fluvial.producers.convert.named_fields import METRIC, SEQUENCE, DeviceEvent
from fluvial.producers.convert.time_parser import EARLIEST_EPOCH, SIZES
from fluvial.producers.convert.written_values import EPOCH_NUMBER, EpochMs, EpochUs, ReceiptMs, StoredTime
from fluvial.producers.gateway.notices import HourlyWarnings
from fluvial.producers.gateway.validation import EventValidator

# The last message of at least half as many series is remembered.
MAX_SERIES = 200_000
# So many different contents of a series at one time are recognised when a broker sends them again.
MAX_CONTENTS = 16


@dataclass(frozen=True, slots=True)
class Receipt:
    """How a message has arrived. ``source`` names its route or mapping in the log.

    ``is_repeating`` is the flag with which an MQTT broker marks a message that it sends again.
    """

    time_ms: int
    source: str
    is_repeating: bool = False


def separate_points(events: Sequence[Any], validator: EventValidator, now_ms: int) -> None:
    """Keep the events of one request apart that have the same series and time, in place.

    With a time of their own, they are numbered for their retry ids. With the time of receipt, they get consecutive microseconds.
    """
    counts: dict[tuple[Any, ...], int] = {}
    received = []
    for event in events:
        if type(event) is DeviceEvent and event.origin:
            number = counts[event.origin] = counts.get(event.origin, -1) + 1
            if event.has_receipt_time:
                received.append((event, number))
            elif number:
                event.origin += (number,)
    if not received:
        return
    lead_us = validator.receipt_times.take(now_ms, 1 + max(number for _, number in received)) - 1_000 * now_ms
    for event, number in received:
        time_us = 1_000 * event.origin[-1] + lead_us + number
        event.origin = ()
        if (column := validator.rows.time_column) and isinstance(event.get(column), ReceiptMs):
            _supply(event, column, EpochUs(time_us) if validator.table else EpochMs(event[column]))
            if validator.has_sequence and event.get(SEQUENCE) is None:
                _supply(event, SEQUENCE, 1_000 * time_us)


def _supply(event: DeviceEvent, column: str, value: Any) -> None:
    """Fill a column. The event is then a new one, even if an earlier one had the same origin."""
    event[column] = value
    event.supplied += (column,)
    event.origin = ()


def _as_device_event(events: list[Any], position: int) -> DeviceEvent:
    event = events[position]
    events[position] = device_event = event if isinstance(event, DeviceEvent) else DeviceEvent(event)
    return device_event


class LiveMessages:
    """Completes the events of live messages, in the order of their arrival. ``times_replaced`` counts implausible times."""

    def __init__(self, warnings: HourlyWarnings) -> None:
        self._warnings = warnings
        self.times_replaced = 0
        # Sequence numbers begin at the current time, so that they also ascend across restarts.
        self._numbers = count(time.time_ns())
        # Of each series: its last time, and the sequence numbers of its contents at that time, the newest last.
        self._recent: dict[int, tuple[Any, dict[int, int | None]]] = {}
        self._older: dict[int, tuple[Any, dict[int, int | None]]] = {}

    def complete(self, events: list[Any], validator: EventValidator, receipt: Receipt) -> None:
        """Give the events of one message a time and a ``sequence`` where they need one, in place."""
        separate_points(events, validator, receipt.time_ms)
        if not validator.has_event_time:
            return
        time_field = validator.time_field
        column = next(field for field in validator.fields if field.name == time_field)
        timeless, implausible = [], []
        for position, event in enumerate(events):
            if not isinstance(event, dict) or any(name in event for name in column.old_names):
                continue
            if (own_time := event.get(time_field)) is None:
                timeless += [position] if column.sql_default is None else []
            elif (ms := _epoch_ms(own_time)) is not None and not validator.is_plausible_time(ms, receipt.time_ms):
                implausible.append(position)
            elif validator.has_sequence and event.get(SEQUENCE) is None and not isinstance(own_time, StoredTime):
                self._number_equal_times(_as_device_event(events, position), validator, receipt)
        if implausible := _keep_series_with_one_time(events, implausible, time_field):
            self.times_replaced += len(implausible)
            self._warnings.warn(
                f"{receipt.source}: the clock of a device is not set or is ahead; the time of receipt is used"
            )
        if timeless and validator.ignores_unknown_fields:  # a misspelled time is not rejected then
            self._warnings.warn(f"{receipt.source}: a message has no {time_field}; the time of receipt is used")
        timeless_events = [_as_device_event(events, position) for position in sorted(timeless + implausible)]
        self._set_time_of_receipt(timeless_events, validator, receipt)

    def _set_time_of_receipt(self, events: list[DeviceEvent], validator: EventValidator, receipt: Receipt) -> None:
        """Give events the time of receipt. Several may arrive in one millisecond, which must not make them duplicates."""
        if not events:
            return
        first_us = validator.receipt_times.take(receipt.time_ms, len(events))
        # The readings of one message were measured together, unless they repeat a metric.
        counts = Counter[str]()
        for event in events:
            series = repr((event.get(validator.key), event.get(METRIC))) if validator.rows.takes_readings else ""
            time = EpochUs(first_us + counts[series]) if validator.table else EpochMs(receipt.time_ms)
            counts[series] += 1
            _supply(event, validator.time_field, time)
            if validator.has_sequence and event.get(SEQUENCE) is None:
                _supply(event, SEQUENCE, next(self._numbers))

    def _number_equal_times(self, event: DeviceEvent, validator: EventValidator, receipt: Receipt) -> None:
        """Give an event a greater ``sequence`` if its series has had other values at this time. A repeat stays a duplicate."""
        series = hash((validator.topic, repr(event.get(validator.key)), repr(event.get(METRIC))))
        own_time, content = event[validator.time_field], hash(repr(event))
        last_time, numbers = self._recent.get(series) or self._older.get(series) or (None, {})
        if last_time != own_time:
            numbers = {content: None}
        elif content not in numbers or not (receipt.is_repeating or content == next(reversed(numbers))):
            numbers.pop(content, None)
            numbers[content] = next(self._numbers)
            if len(numbers) > MAX_CONTENTS:
                del numbers[next(iter(numbers))]
        if numbers[content] is not None:
            _supply(event, SEQUENCE, numbers[content])
        self._recent[series] = own_time, numbers
        if len(self._recent) >= MAX_SERIES // 2:
            self._older, self._recent = self._recent, {}


def _keep_series_with_one_time(events: Sequence[Any], positions: list[int], time_field: str) -> list[int]:
    """Leave out the events of a series with different times: one time of receipt cannot stand for all of them."""
    if len(positions) < 2:
        return positions
    series = {position: _describe_series(events[position], time_field) for position in positions}
    distinct = {(series[position], events[position][time_field]) for position in positions}
    times_of_series = Counter(name for name, _ in distinct)
    return [position for position in positions if times_of_series[series[position]] == 1]


def _describe_series(event: Mapping[str, Any], time_field: str) -> str:
    """Return what an event is about: its texts, such as sensor and metric."""
    return repr(sorted(item for item in event.items() if isinstance(item[1], str) and item[0] != time_field))


def _epoch_ms(own_time: Any) -> float | None:
    """Return the instant that a device means now, or None if the value is no time or that of a stored reading."""
    if isinstance(own_time, EpochMs):
        return own_time
    if isinstance(own_time, StoredTime):
        return None
    if isinstance(own_time, str):
        if not EPOCH_NUMBER.fullmatch(own_time):
            return _iso_ms(own_time)
        own_time = float(own_time)
    if isinstance(own_time, bool) or not isinstance(own_time, int | float) or not abs(own_time) < 2**63:
        return None
    if own_time < EARLIEST_EPOCH:  # the time since the device has started
        return 0
    per_second: int = 1000 ** bisect_right(SIZES, own_time)
    return own_time * 1000 / per_second


def _iso_ms(text: str) -> float | None:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    return None if moment.tzinfo is None else moment.timestamp() * 1000
