"""The open windows of one pipeline and partition: the arrays of the main loop, their growth, and their checkpoints."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Column
from fluvial.pipelines.engine.accumulators import Accumulators
from fluvial.pipelines.engine.accumulators.base import Extent, Inputs
from fluvial.pipelines.engine.accumulators.ordered import Readings
from fluvial.pipelines.engine.layout import (
    BY_KEY,
    BY_PARTITION,
    FEWEST_KEYS,
    FOREVER,
    LATE,
    NO_TIME,
    REKEYED,
    ROW,
    SCRATCH,
    STEP,
    UNKNOWN,
    Config,
    Output,
    Records,
    grown,
    new_keys,
    no_places,
    restored,
)
from fluvial.pipelines.engine.rows import Late, Rows, concat_rows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import (
    SnapshotBuffer,
    State,
    load_table,
    part_of,
    store_table,
    with_prefix,
)
from fluvial.stream_apps.worker.operators.batch import EVENT

# The output of one call of the main loop. It fits a usual batch: each further call runs all aggregates once more, and
# repeats early rows that one call would have replaced.
OUT_ROWS, OUT_STEPS = 1 << 13, 1 << 18


class OpenWindows(ABC):
    """The open windows of one pipeline and partition, with the clocks of its keys and the states of its aggregates.

    `process` is a function of all records so far: how they were cut into batches changes nothing.
    ``upstream_partitions`` > 0 makes it a stage behind a rekeyed topic: its time is what all of them have announced.
    The states of the ``exported`` aggregates are columns of the rows too, for rollups.
    """

    # The arrays of the kernel's state. These are their common part:
    # state: Table, upstream_times: I64, keys: Table, record_keys: I64, windows: Table, free: I64
    arrays: Any

    def __init__(self, pipeline: PlannedPipeline, *, upstream_partitions: int, exported: Iterable[str]) -> None:
        self.config = new_config(pipeline, upstream_partitions=upstream_partitions)
        self._window = pipeline.window
        size, hop = self.config.size, self.config.hop
        self.accumulators = Accumulators(
            pipeline.named_aggregates, pipeline=pipeline.name, overlap_ms=size - hop if hop else 0, exported=exported
        )

    @abstractmethod
    def process(
        self, records: Records, columns: Mapping[str, Column], *, keys: int, record_keys: int
    ) -> tuple[Rows, Late]:
        """Fold records in offset order; return the rows that they made and the late ones among them.

        ``columns`` are their fields; ``keys`` and ``record_keys`` are how many ids exist so far.
        """

    @property
    def open_windows(self) -> int:
        """How many windows are open."""
        return len(self.arrays.free) - self._counter("free")

    @property
    def partition_time(self) -> int:
        """The partition's time, epoch ms (`layout.NO_TIME` before the first record)."""
        return self._counter("time")

    @property
    def upstream_times(self) -> I64:
        """What each upstream partition has announced."""
        times: I64 = self.arrays.upstream_times
        return times

    @property
    def closed_through(self) -> int:
        """Through when the windows of an unknown key are closed. With the partition's time, so are those of all keys."""
        return self._counter("closed_through")

    @property
    def keys(self) -> Table:
        """The keys, `layout.KEY` each, by id."""
        keys: Table = self.arrays.keys
        return keys

    @property
    def counts(self) -> dict[str, int]:
        """The ledger's part of this pipeline. Older programs, which read it too, do not know ``filtered``."""
        names = ("ticks", "aggregated", "duplicates", "late", *(["filtered"] if self._counter("filtered") else []))
        return {name: self._counter(name) for name in names}

    @property
    def has_due_rows(self) -> bool:
        """Whether `take_due_rows` may return any."""
        return False

    def take_due_rows(self, offset: int) -> Rows | None:
        """Return the dirty rows that only wait for the end of a backlog, as of the last ``offset``. The caller publishes them."""
        return None

    def open_readings(self) -> list[Readings]:
        """Return the readings of the open windows, for each ordered accumulator."""
        return [accumulator.open_readings() for accumulator in self.accumulators.ordered]

    def least_start(self, limit: int) -> int:
        """Return the least start of an open window, but at most ``limit``."""
        windows = self.arrays.windows
        return int(np.min(windows["start"], where=windows["key"] >= 0, initial=limit))

    def state(self, buffer: SnapshotBuffer, *, keys: int, record_keys: int) -> State:
        """Return copies of everything that decides what comes next."""
        arrays, counters = self.arrays, self.arrays.state.copy()
        for name in SCRATCH:
            counters[name] = 0
        own = self._own_state(buffer, counters)
        common: State = {
            **store_table("partition", counters, buffer),
            **store_table("keys", arrays.keys[:keys], buffer),
            "upstream_times": arrays.upstream_times.copy(),
            "first_keys": buffer.copy(arrays.record_keys[:record_keys]),
            "free": buffer.copy(arrays.free[: self._counter("free")]),
        }
        return with_prefix("windows", common | own) | self.accumulators.state(buffer, self._extent(keys))

    def state_bytes(self) -> int:
        """Return about how large `state` would be; may be called while records are folded."""
        arrays = self.arrays
        common = int(arrays.keys.nbytes + arrays.record_keys.nbytes + arrays.free.nbytes)
        return common + self._own_bytes() + self.accumulators.state_bytes(self._extent(len(arrays.keys)))

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore the arrays that `state` returned.

        Raises:
            CheckpointError: a later version has added a field.
        """
        self.accumulators.restore(state)
        own, kind = part_of("windows", state), self.arrays.state.dtype
        self.arrays = self.arrays._replace(
            state=load_table(own, "partition", lambda n: np.zeros(n, kind)).copy(),
            upstream_times=own["upstream_times"].copy(),
            keys=restored(load_table(own, "keys", new_keys), new_keys),
            record_keys=restored(own["first_keys"], no_places),
        )
        self.keys[len(own["keys"]) :] = self._unknown_keys(1)
        self._restore_own(own)

    def _unknown_keys(self, count: int) -> Table:
        """Return the clocks with which keys begin (R120). All unused places of `keys` have these, so the loop needs no test."""
        keys = new_keys(count)
        if self.config.mode == BY_KEY:
            keys["closed_through"] = self.closed_through
        return keys

    def _counter(self, name: str) -> int:
        return int(self.arrays.state[0][name])

    @abstractmethod
    def open_rows(self, offset: int) -> Rows:
        """Return an early row of every open window, as of ``offset``, the last one handled."""

    @abstractmethod
    def _extent(self, keys: int) -> Extent: ...

    @abstractmethod
    def _own_state(self, buffer: SnapshotBuffer, counters: Table) -> State:
        """Return copies of the arrays of this kind of window, and adapt the copied ``counters`` to them."""

    @abstractmethod
    def _own_bytes(self) -> int: ...

    @abstractmethod
    def _restore_own(self, state: Mapping[str, NDArray[Any]]) -> None: ...


class ClosingWindows(OpenWindows):
    """Windows that the main loop (`loop`) opens and closes."""

    # Room for the output of the main loop, from `_begin_batch` on.
    _out: Output

    def process(
        self, records: Records, columns: Mapping[str, Column], *, keys: int, record_keys: int
    ) -> tuple[Rows, Late]:
        self.arrays = self.arrays._replace(
            keys=grown(self.arrays.keys, keys, self._unknown_keys),
            record_keys=grown(self.arrays.record_keys, record_keys, no_places),
        )
        count, done, parts = len(records.time), 0, list[Rows]()
        inputs = self.accumulators.read(columns, records.kind == EVENT)
        late = np.empty(count, LATE)
        self.arrays.state["late_rows"] = 0
        self._begin_batch(inputs, count)
        while True:
            done, rows = self._fold(records, inputs, done, self._out._replace(late=late))
            parts.append(rows)
            if done == count:
                break
            self._make_room(self._counter("need"))
        self._end_batch()
        if self.config.disorder:
            event_keys = records.key[records.kind == EVENT]
            self.accumulators.settle(event_keys, self._window, self.partition_time, self.config.disorder)
        late = late[: self._counter("late_rows")]
        return concat_rows(parts), Late(*(late[name].copy() for name in ("record", "late_by", "closed_through")))

    def reset_clocks(self, ids: I64, closed_through: int) -> None:
        """Make keys without open windows unknown, and close the windows of all unknown keys through a time.

        `keep_keys` must follow, which links the other keys of their record keys again.
        """
        self.arrays.state["closed_through"] = closed_through
        self.keys[ids] = self._unknown_keys(1)

    def keep_keys(self, ids: I64, record_key_ids: I64) -> None:
        """Renumber the keys with these ascending ids from 0, and drop the others, which must have no open windows.

        ``record_key_ids`` has the new id of the record key of each, or −1.
        """
        arrays = self.arrays
        keys = arrays.keys[ids]
        for key_ids in (
            arrays.windows["key"],
            keys["previous"],
            keys["next"],
            arrays.state["oldest"],
            arrays.state["newest"],
        ):
            renumber(key_ids, ids)
        first_keys = _link_siblings(keys, record_key_ids)
        self.arrays = arrays._replace(
            keys=restored(keys, self._unknown_keys), record_keys=restored(first_keys, no_places)
        )
        self._rehash()

    def open_rows(self, offset: int) -> Rows:
        return self.early_rows(open_slots(self.arrays.windows), offset)

    @abstractmethod
    def early_rows(self, slots: I64, offset: int) -> Rows:
        """Return the rows of `open_rows` for some windows, which are in the order of their starts."""

    @abstractmethod
    def _rehash(self) -> None:
        """Fill the tables again whose hashes depend on the ids of keys."""

    def _written(self, out: Output) -> tuple[Table, Table]:
        """Return the steps that the last kernel has written, and a copy of its rows."""
        return out.steps[: self._counter("steps")], out.rows[: self._counter("rows")].copy()

    @abstractmethod
    def _begin_batch(self, inputs: Sequence[Inputs], count: int) -> None: ...

    @abstractmethod
    def _fold(self, records: Records, inputs: Sequence[Inputs], first: int, out: Output) -> tuple[int, Rows]:
        """Run the main loop until something is full, and then the aggregates. Return where it stopped, and the rows."""

    @abstractmethod
    def _end_batch(self) -> None: ...

    @abstractmethod
    def _make_room(self, need: int) -> None: ...


def new_config(pipeline: PlannedPipeline, *, upstream_partitions: int = 0) -> Config:
    """Return what compiled code needs to know of a pipeline."""
    size, hop, *_ = pipeline.window.grid
    return Config(
        *pipeline.window.grid,
        lateness=int(pipeline.lateness_ms),
        idle=int(pipeline.idle_timeout_ms),
        early=int(pipeline.early_ms),
        mode=BY_KEY if pipeline.time == "key" else REKEYED if upstream_partitions else BY_PARTITION,
        identified=bool(pipeline.identity),
        remembered=min(int(pipeline.identity_ms + pipeline.lateness_ms), FOREVER) if pipeline.identity_ms else FOREVER,
        disorder=min(int(pipeline.disorder_ms), FOREVER),
        cover=size // hop if hop else 1,
    )


def new_output(rows: int, steps: int) -> Output:
    """Return room for rows and steps, and none for late events."""
    return Output(np.empty(rows, ROW), np.empty(steps, STEP), np.empty(0, LATE))


def new_clocks(kind: np.dtype[Any], *, upstream_partitions: int) -> dict[str, Any]:
    """Return the first state, upstream times, keys and record keys."""
    state = np.zeros(1, kind)
    for name in ("time", "closed_through"):
        state[name] = NO_TIME
    for name in ("oldest", "newest"):
        state[name] = -1
    return {
        "state": state,
        "upstream_times": np.full(max(upstream_partitions, 1), NO_TIME, np.int64),
        "keys": new_keys(FEWEST_KEYS),
        "record_keys": no_places(FEWEST_KEYS),
    }


def slots_used(field: I64) -> int:
    """Return one more than the last place that is taken: whose field is not negative."""
    taken = np.flatnonzero(field >= 0)
    return int(taken[-1]) + 1 if len(taken) else 0


def open_slots(windows: Table) -> I64:
    """Return the slots of the open windows, the earliest first: in this order a key's readings are added only once."""
    slots = np.flatnonzero(windows["key"] >= 0)
    return slots[np.argsort(windows["start"][slots], kind="stable")]


def renumber(references: I64, remaining_ids: I64) -> None:
    """Replace ids by their positions among the ascending ``remaining_ids``. Negative ones refer to nothing, and stay."""
    is_set = references >= 0
    references[is_set] = np.searchsorted(remaining_ids, references[is_set])


def _link_siblings(keys: Table, record_key_ids: I64) -> I64:
    """Link the keys of each record key like `clock.link_sibling`, and return the first key of each list."""
    keys["sibling"][keys["sibling"] != UNKNOWN] = -1
    members = np.flatnonzero(record_key_ids >= 0)
    members = members[np.argsort(record_key_ids[members], kind="stable")]
    owners = record_key_ids[members]
    keys["sibling"][members[1:]] = np.where(owners[1:] == owners[:-1], members[:-1], -1)
    first_keys = no_places(int(owners.max(initial=-1)) + 1)
    np.maximum.at(first_keys, owners, members)
    return first_keys
