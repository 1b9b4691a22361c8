"""The most memory, disk and state that the endurance run may need. The sizes per item are those of the manual.

Only the rows of views, and the logs and tables themselves, may grow with the events for ever. The extents of forgotten keys
take eight hours to reach their limit, so their ceiling grows with the events too.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.stream_apps.checkpoints.format import Manifest
from support.all_tables import Event
from support.trials import rides, shop, visits
from support.trials.trial import PEAK_MB

MB = 1 << 20
Events = Mapping[str, Sequence[Event]]

# By kind of service.
MEMORY_MB = {"worker": PEAK_MB, "sink": 600.0, "ticker": 600.0, "copier": 600.0}
FILE_DESCRIPTORS = 400

TIME_INDEX_BYTES = 256 << 10
IDENTITY_BYTES = 50
# By pipeline, its topic and how long it may keep an identity: three times `identity_ms`, or the longest day; and its lateness.
IDENTITIES_OF_DAYS = {
    "site_day": ("iot.readings", 3 * (HOUR_MS + MINUTE_MS)),
    "store_day": (shop.ORDERS, 25 * HOUR_MS + MINUTE_MS),
}
EXTENT_BYTES = 24
# Each visit leaves an extent, and so may each delayed ping. One in a hundred is delayed, on average.
EXTENTS_PER_PING = 1 / visits.PINGS_PER_VISIT + 0.02
# A visit stays for its window, the idle timeout and a quarter of that, and the horizon is rounded to a window.
_RECENT_VISITS = (2 * MINUTE_MS + visits.IDLE_MS * 5 // 4) // (visits.PING_MS * visits.PINGS_PER_VISIT)
# Idle keys may outnumber the recent ones by 16,384, and are only counted every 65,536 records. An hour brings 120,000.
KNOWN_VISITS = 2 * _RECENT_VISITS + 16_384 + 65_536 // visits.PINGS_PER_VISIT
# An hour brings 72,000.
EVENTS_OF_SESSION = 16_384
# No other operator keeps more than the events of 61 minutes, ten per second. A session needs the most for each: 130 B.
OPERATOR_BYTES = 130 * 10 * 61 * 60
VISIT_MINUTE_BYTES = 300 * KNOWN_VISITS

# 25 B and the columns, and as much again during a merge.
VIEW_ROW_BYTES = 2 * (25 + 65)
# By view and topic, how often a row is stored: in its table, and as the input and the output of steps. Few rows are results.
STORED_COPIES = {
    "city_quarter": {rides.RIDES: 4, rides.RIDERS: 2},
    "city_riders": {rides.RIDERS: 3},
    "dearest_rides": {rides.RIDES: 3},
    "site_hour": {"iot.readings": 2},
}
# For its results, and the removed rows in segments that are too small to merge.
VIEW_BASE_BYTES = MB

# Kafka compacts segments of 64 MB: the active one, one that waits, one that is being compacted, and the result.
CHECKPOINT_PARTITION_BYTES = 4 * 64 * MB
# Of each server, which has a replica of everything. An event also causes copies, ticks and early rows.
SERVER_BASE_BYTES = 100 * MB
LOG_BYTES_PER_EVENT = 1_000
TABLE_BYTES_PER_EVENT = 500


class Usage(NamedTuple):
    """How much of something is used at a moment, and how much may be."""

    subject: str
    unit: str
    amount: float
    ceiling: float


class StateArray(NamedTuple):
    """An array in the checkpoint of one partition."""

    component: str
    name: str
    bytes: int
    rows: int = 0


def in_megabytes(subject: str, used_bytes: int, most_bytes: int) -> Usage:
    return Usage(subject, "MB", used_bytes / MB, most_bytes / MB)


def list_arrays(manifests: Iterable[Manifest]) -> list[StateArray]:
    return [
        StateArray(component, name, stored.bytes, stored.shape[0])
        for manifest in manifests
        for component, arrays in manifest.arrays.items()
        for name, stored in arrays.items()
    ]


def most_view_bytes(events: Events, views: Iterable[str] = STORED_COPIES) -> int:
    """Return how much some views may store. A changing table counts with its keys, however often they change."""
    rows = {topic: len(sent) for topic, sent in events.items()} | {rides.RIDERS: rides.RIDER_COUNT}
    return sum(
        VIEW_BASE_BYTES + VIEW_ROW_BYTES * sum(copies * rows[topic] for topic, copies in STORED_COPIES[view].items())
        for view in views
    )


def measure_state(arrays: Sequence[StateArray], events: Events, now_ms: int) -> Iterator[Usage]:
    """Yield the parts of all checkpoints. Each array belongs to one of them."""
    sizes = Counter[tuple[str, int]]()
    for array in arrays:
        if array.name == "repairs.index.slices":
            part = "largest time index", TIME_INDEX_BYTES
            sizes[part] = max(sizes[part], array.bytes)
        else:
            sizes[_find_part(array, events, now_ms)] += array.bytes
    for (subject, most_bytes), used_bytes in sizes.items():
        yield in_megabytes(subject, used_bytes, most_bytes)
    for component, name, unit, ceiling in (
        (visits.VISIT_MINUTE, "windows.keys", "keys", KNOWN_VISITS),
        (visits.MACHINE_RUNS, "windows.events", "events", EVENTS_OF_SESSION),
    ):
        if rows := [array.rows for array in arrays if (array.component, array.name) == (component, name)]:
            yield Usage(component, unit, sum(rows), ceiling)


def steady_bytes(arrays: Iterable[StateArray]) -> int:
    """Return the size of the state that must level off within a run. The rest fills for longer, or in cycles."""
    return sum(
        array.bytes
        for array in arrays
        if array.name not in ("repairs.index.slices", "windows.identities")
        and array.component != visits.VISIT_MINUTE
        and _view_of(array) is None
    )


def _view_of(array: StateArray) -> str | None:
    return next((view for view in STORED_COPIES if view in array.component), None)


def _find_part(array: StateArray, events: Events, now_ms: int) -> tuple[str, int]:
    """Return the name of an array's part of the state, and the most bytes of that part."""
    component = array.component
    if view := _view_of(array):
        return f"state of {view}", most_view_bytes(events, [view])
    if array.name == "repairs.forgotten.keys":
        return f"forgotten keys of {component}", EXTENT_BYTES * math.ceil(EXTENTS_PER_PING * len(events[visits.PINGS]))
    if array.name == "windows.identities" and component in IDENTITIES_OF_DAYS:
        topic, lifetime_ms = IDENTITIES_OF_DAYS[component]
        count = sum(now_ms - event["event_time"] <= lifetime_ms for event in events[topic])
        return f"identities of {component}", IDENTITY_BYTES * max(count, 1)
    if component.startswith("alert:") or (
        component.startswith("rekey:") and array.name == "time"
    ):  # not those of a join
        return "state of alert rules and repartitions", MB
    return f"state of {component}", VISIT_MINUTE_BYTES if component == visits.VISIT_MINUTE else OPERATOR_BYTES
