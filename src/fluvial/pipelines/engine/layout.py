"""The fields of the engines' arrays, and copies with more rows.

Every array holds 64-bit words, so that a checkpoint stores it as a table of plain numbers with the names of its fields
(`snapshots.store_table`).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, U8

# Earlier than any event: the time of a key or partition without events.
NO_TIME = -(1 << 62)
# What closes windows: the time of the key, of the partition, or of all partitions upstream of a rekeyed topic.
BY_KEY, BY_PARTITION, REKEYED = 0, 1, 2
# Why `fold` stopped: what is full.
NOTHING, ROWS, WINDOWS, IDENTITIES, ARENA, ENDS, EVENTS, HEAP = range(8)
FOREVER = 1 << 62
# `KEY.sibling` before the key's first event.
UNKNOWN = -2
# The first word of a numeric identity has the number of its field in these low bits, and the event time above them.
TAG_BITS = 4


def fields(names: str, kind: str = "<i8") -> np.dtype[Any]:
    """Return the type of records with the given fields, all of one kind."""
    return np.dtype([(name, kind) for name in names.split()], align=True)


# One per partition. `resume`: the record was folded, but not all windows that it closes are written yet.
_COMMON_STATE = "time closed_through oldest newest free resume ticks filtered late duplicates aggregated"
# Fields of a state that only matter within one call: why it stopped, and how much output it has written.
SCRATCH = ("need", "rows", "steps", "late_rows")
STATE = fields(f"{_COMMON_STATE} {' '.join(SCRATCH)} ends arena_used arena_needed")
SESSION_STATE = fields(f"{_COMMON_STATE} {' '.join(SCRATCH)} identities free_events heap steps_needed")

# `seen`: the partition's time at the key's last record; `previous`, `next`: the keys with open windows in the order of
# `seen`; `windows`: the first open one; `current`: the last used one; `sibling`: the next key of the same record key.
KEY = fields("time seen closed_through windows previous next current sibling")

# `row`: the output row in which it was last written, or `DUE`. Its identities are a region of the arena with 2^class places.
# `log_bytes`: the used bytes of its identity log; 0 if the identities are a table (see `sets`).
WINDOW = fields(
    "key start count early_at last_time identities identities_class identities_count log_bytes duplicates next row"
)
# The window is dirty, and its early row is due as soon as the backlog ends (R33).
DUE = -2

# `settled`: how many of its `count` events are no longer kept, but only in the states of the aggregates at its `slot`.
SESSION = fields("key start last next first_event last_event count duplicates generation settled slot")
SESSION_EVENT = fields("offset time identity_a identity_b session next")

# A place in an arena: an identity, an entry of a sketch, or a reading with its time as the key.
ENTRY = fields("key value")
READING = np.dtype([("time", "<i8"), ("value", "<f8")], align=True)
# Free regions of one class: the first, and how many.
REGIONS = fields("first count")
REGION_CLASSES, SMALLEST_CLASS = 48, 2
# Windows that end at the same time: the end and the first of them.
END = fields("time window")
# When a session ends, as far as was known when this was noted.
SESSION_END = fields("time session generation")

# A result row without its aggregates. `slot` is the place of its window, `step` where the tape emits it.
ROW = fields("key start end count duplicates final offset slot step")
# A step of the tape (see `tape`). `index` is the number of an event for `ADD`, otherwise that of a row.
STEP = fields("action slot index", "<i4")
ADD, EMIT, CLOSE, SKIP = range(4)
# How many steps ahead the state of a window is requested from memory.
AHEAD_STEPS = 16
LATE = fields("record late_by closed_through")


class Config(NamedTuple):
    """What a pipeline declares, times in milliseconds. The first five fields are those of `declare.windows.Grid`."""

    size: int
    hop: int
    offset: int
    edges: I64
    cycle: int
    lateness: int
    idle: int
    early: int
    mode: int
    identified: bool
    # How far before its newest event a window knows its identities; `FOREVER` without a limit.
    remembered: int
    # How far before its newest event a window accepts readings; 0 without a limit.
    disorder: int
    # In how many windows an instant lies. The main loop would divide for each record.
    cover: int
    # Whether windows are marked as `DUE` instead of getting early rows.
    defers_early_rows: bool = False


class Records(NamedTuple):
    """n records of one partition in offset order, one array each.

    ``kind`` uint8 (`EVENT` …), ``time`` epoch ms, ``key`` and ``record_key`` dense ids (−1: none), ``identity_a`` and
    ``identity_b`` two words that are equal for repeated events (both `NO_TIME`: no identity), ``upstream`` the
    partition that a tick is of (−1: not known).
    """

    kind: U8
    offset: I64
    time: I64
    key: I64
    record_key: I64
    identity_a: I64
    identity_b: I64
    upstream: I64


class Output(NamedTuple):
    """Where result rows (`ROW`), the steps of the tape (`STEP`) and late events (`LATE`) go."""

    rows: Table
    steps: Table
    late: Table


FEWEST_KEYS = 256


def power_of_two(n: int) -> int:
    """Return the least power of two that is not less than n."""
    return 1 << (n - 1).bit_length()


def new_keys(n: int) -> Table:
    """Return keys of which no record was seen."""
    keys = np.empty(n, KEY)
    for name in ("time", "seen", "closed_through"):
        keys[name] = NO_TIME
    for name in ("windows", "previous", "next", "current"):
        keys[name] = -1
    keys["sibling"] = UNKNOWN
    return keys


def no_places(n: int) -> I64:
    """Return n times −1, no place in another array."""
    return np.full(n, -1, np.int64)


def grown(array: Any, n: int, new: Callable[[int], Any]) -> Any:
    """Return the array if it has n rows, else a longer copy."""
    return array if len(array) >= n else enlarged(array, power_of_two(n), new)


def enlarged(array: Any, n: int, new: Callable[[int], Any]) -> Any:
    """Return a copy of the array with n rows in all; ``new`` makes those that it lacks."""
    out = new(n)
    out[: len(array)] = array
    return out


def restored(array: Any, new: Callable[[int], Any]) -> Any:
    """Return a copy of an array of a checkpoint, of a size that grows in powers of two."""
    return enlarged(array, power_of_two(max(FEWEST_KEYS, len(array))), new)
