"""Convert the checkpoints of version 0.1, whose tables do not name their fields and have all aggregates in one row.

Only pipelines with the short form of ``aggregates`` have such checkpoints.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.aggregates import Distinct, Quantile
from fluvial.pipelines.engine.accumulators import Accumulators
from fluvial.pipelines.engine.accumulators.base import UNKNOWN_VALUE, RecordAccumulator
from fluvial.pipelines.engine.regions import Regions, ranges
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, arrays_of, field_names, part_of, with_prefix

Arrays = Mapping[str, NDArray[Any]]


_STATE = (
    "time need free arena_needed filtered oldest newest late duplicates aggregated closed_through ends resume unused rows "
    "late_rows ticks arena_used"
)
_SESSION_STATE = (
    "time need free identities filtered oldest newest late duplicates aggregated closed_through ends resume unused rows "
    "late_rows ticks free_events heap"
)
_KEY = "time seen closed_through windows previous next current sibling"
_WINDOW = (
    "key start next count duplicates early_at first_time last_time row identities identities_class identities_count "
    "entries entries_class entries_count log_bytes"
)
_TOTALS = "sum min max first last origin shifted_sum shifted_squares"
_SESSION = "key start last next first_event last_event count duplicates generation"
_SESSION_EVENT = "offset time identity_a identity_b session next distinct"
# A window had one table of entries, with the kind of each in the highest byte of its key.
_OVERFLOWED_BUCKET, _REGISTER, _ITEM, _BUCKET_GROUP = range(4)
_KIND_SHIFT = 56


def upgrade_clocks(arrays: Arrays) -> Arrays:
    """Return the arrays of a checkpoint of any version with the clocks of partition and keys in the present format."""
    if "windows.st" not in arrays:
        return arrays
    counters = arrays["windows.st"][None]
    if counters.shape[1] == len(_STATE.split()):
        partition = _without(_columns(counters, _STATE), "unused")
    else:
        partition = _without(_columns(counters, _SESSION_STATE), "unused", "ends")
    clocks = {
        **_table("partition", partition),
        **_table("keys", _columns(arrays["windows.ki"], _KEY)),
        "first_keys": arrays["windows.rhead"],
    }
    return {**arrays, **with_prefix("windows", clocks)}


def upgrade(arrays: Arrays, accumulators: Accumulators) -> Arrays:
    """Return the arrays of a checkpoint of any version in the present format. It was made with these aggregates."""
    if "windows.st" not in arrays:
        return arrays
    released, items, texts = part_of("windows", arrays), Interner(), Interner()
    items.restore(part_of("items", arrays))
    texts.ids([repeat_text("", 1)])
    text_ids = texts.ids([items.column(0, np.arange(items.count))])
    convert = _convert_sessions if "si" in released else _convert_windows
    return {
        **upgrade_clocks(arrays),
        "windows.upstream_times": released["ups"],
        **with_prefix("texts", texts.state()),
        **convert(released, accumulators, text_ids),
    }


def _convert_windows(released: Arrays, accumulators: Accumulators, text_ids: I64) -> Arrays:
    windows = _columns(released["wi"], _WINDOW)
    places = released["sets2" if "sets2" in released else "sets"]
    is_open = windows["key"] >= 0
    identity_sizes, entry_sizes = (np.where(is_open, 1 << windows[f"{n}_class"], 0) for n in ("identities", "entries"))
    first_place = np.cumsum(identity_sizes + entry_sizes) - identity_sizes - entry_sizes
    own = {
        **_table("windows", _without(windows, "first_time", "entries", "entries_class", "entries_count")),
        **_table("ends", _columns(released["ends"], "time window")),
        "identities": places[ranges(first_place, identity_sizes)],
    }
    entries = np.column_stack(
        [np.repeat(np.arange(len(is_open)), entry_sizes), places[ranges(first_place + identity_sizes, entry_sizes)]]
    )
    totals = {
        name: np.where(is_open, words, 0) for name, words in (windows | _columns(released["wf"], _TOTALS)).items()
    }
    converted = with_prefix("windows", own)
    for name, accumulator in accumulators.by_name.items():
        if isinstance(accumulator, RecordAccumulator):
            state = _convert_aggregate(accumulator, totals, entries)
        else:
            state = _convert_top(accumulator, entries, text_ids, len(is_open))
        converted |= with_prefix(f"aggregates.{name}", state)
    return converted


def _convert_aggregate(accumulator: RecordAccumulator, totals: Mapping[str, I64], entries: I64) -> Arrays:
    aggregate, slots = accumulator.aggregate, len(totals["count"])
    state = _states({name: totals[name] for name in ("count", *aggregate.state)})
    if isinstance(aggregate, Distinct):
        windows, registers, ranks = _of_kind(entries, _REGISTER)
        state |= _regions(windows, registers >> 3, ranks << 8 * (registers & 7), slots)
    elif isinstance(aggregate, Quantile):
        windows, groups, counts = _of_kind(entries, _BUCKET_GROUP)
        more_windows, buckets, overflows = _of_kind(entries, _OVERFLOWED_BUCKET)
        keys = np.concatenate([groups << 4, (buckets >> 3 << 4) + 1 + (buckets & 7)])
        state |= _regions(np.concatenate([windows, more_windows]), keys, np.concatenate([counts, overflows]), slots)
    return state


def _convert_top(accumulator: Any, entries: I64, text_ids: I64, slots: int) -> Arrays:
    """Return the state of a ranking by a sum or a count. Both were kept as doubles."""
    windows, items, sums = _of_kind(entries, _ITEM)
    if accumulator.by.aggregate.state:
        totals = {"count": np.ones(len(sums), np.int64), "sum": sums}
    else:
        totals = {"count": sums.view(np.float64).astype(np.int64)}
    return {
        **_regions(windows, text_ids[items], np.arange(len(items)) + 1, slots),
        "slots": np.array([len(items)]),
        "free": np.empty(0, np.int64),
        **with_prefix("by", _states(totals)),
    }


def _convert_sessions(released: Arrays, accumulators: Accumulators, text_ids: I64) -> Arrays:
    events, values = _columns(released["ei"], _SESSION_EVENT), released["ef"].view(np.int64)
    converted: dict[str, NDArray[Any]] = {}
    inputs: dict[str, I64] = {}
    for name, accumulator in accumulators.by_name.items():
        assert isinstance(accumulator, RecordAccumulator)  # sessions had no top
        if isinstance(accumulator.aggregate, Distinct):
            inputs |= {f"{name}.valid": (events["distinct"] != 0).astype(np.int64), f"{name}.field": events["distinct"]}
        else:
            inputs |= {f"{name}.valid": np.ones(len(values), np.int64), f"{name}.field": values}
        none = np.empty(0, np.int64)
        converted |= with_prefix(f"aggregates.{name}", _states({"count": none}) | _regions(none, none, none, 0))
    own = {
        **_table("sessions", _columns(released["si"], _SESSION)),
        **_table("events", _without(events, "distinct")),
        **(_table("event_inputs", inputs) if inputs else {}),
    }
    return converted | with_prefix("windows", own)


def _states(columns: Mapping[str, I64]) -> dict[str, NDArray[Any]]:
    return {**_table("states", columns), "value_kind": np.array([UNKNOWN_VALUE])}


def _regions(windows: I64, keys: I64, values: I64, slots: int) -> dict[str, NDArray[Any]]:
    return arrays_of(Regions.of_entries(windows, keys, values).state(SnapshotBuffer(0), slots))


def _of_kind(entries: I64, kind: int) -> tuple[I64, I64, I64]:
    """Return the windows, keys and values of the entries of one kind. Free places have negative keys."""
    windows, keys, values = entries[entries[:, 1] >> _KIND_SHIFT == kind].T.copy()
    return windows, keys & ((1 << _KIND_SHIFT) - 1), values


def _columns(words: NDArray[Any], names: str) -> dict[str, I64]:
    return dict(zip(names.split(), words.view(np.int64).T, strict=True))


def _without(columns: Mapping[str, I64], *names: str) -> dict[str, I64]:
    return {name: column for name, column in columns.items() if name not in names}


def _table(name: str, columns: Mapping[str, I64]) -> dict[str, NDArray[Any]]:
    return {name: np.column_stack(list(columns.values())), f"{name}.fields": field_names(" ".join(columns))}
