"""The open windows of one pipeline in one partition: events as columns in, result rows and late events as columns out.

`Aggregation` numbers keys and converts columns; `open_windows` has the state.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.hashing import Interner, hash_spans
from fluvial.base.formats.columnar.keys import key_spans, parse_integers
from fluvial.base.formats.columnar.records import I64, Column, Doubles, EventColumns, Longs, Mask, Spans, is_null
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates.named import state_column
from fluvial.pipelines.declare.pipelines import UPSTREAM_IDENTITY
from fluvial.pipelines.declare.windows import Latest, Session
from fluvial.pipelines.engine.aligned_windows import AlignedWindows
from fluvial.pipelines.engine.dirty import NEVER_FLUSHED, DirtyFlags
from fluvial.pipelines.engine.key_ids import IdTranslation
from fluvial.pipelines.engine.latest import LatestEvents
from fluvial.pipelines.engine.layout import (
    FOREVER,
    NO_TIME,
    ROW,
    TAG_BITS,
    UNKNOWN,
    Records,
    grown,
    new_keys,
    no_places,
    restored,
)
from fluvial.pipelines.engine.open_windows import ClosingWindows, OpenWindows
from fluvial.pipelines.engine.rows import Late, Rows
from fluvial.pipelines.engine.session_windows import SessionWindows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.upgrade.checkpoints import upgrade, upgrade_clocks
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, arrays_of, load_table, part_of, with_prefix
from fluvial.stream_apps.declare.windows import Window
from fluvial.stream_apps.worker.operators.batch import EVENT, KEYED_TICK, StageBatch
from fluvial.stream_apps.worker.operators.flush import Destination, Flush, FlushReason

# Multiplying by an odd number loses no bits.
_ODD = np.int64(0x2545F4914F6CDD1D)
# The row that a key's next event causes (R30) should come before that of a flush, although both are a little delayed.
GRACE_SECONDS = 1.0
# Rows with previews need a copy of the state. They wait long enough for that to take a small part of the time.
COPIED_BYTES_PER_SECOND = 20e6
# A key's id is guessed from that of another pipeline's key with fewer fields, as long as these nearly determine the others.
MOST_KEYS_PER_SHORTER_KEY = 1.5
# For the windows that are not aligned.
_ENGINES: Mapping[type[Window], type[OpenWindows]] = {Session: SessionWindows, Latest: LatestEvents}


class PreviewSource(Protocol):
    """The previews that count in the early rows of a rollup (R49). ``newest`` is the offset of the last one, or −1."""

    newest: int

    def as_events(self) -> StageBatch | None:
        """Return the previews that count now; None if there are none."""


class Aggregated(NamedTuple):
    """What an aggregation has made of a batch.

    Attributes:
        columns: the result rows.
        late: the late events.
        keys: the key id of each row.
        inputs: the records, with their key ids.
        aggregation: the aggregation, in its state after the batch.
        states: the states of the exported aggregates in each row, as columns of bytes.
        closed_before: through when the key of each record was closed before the batch. None if an event that is not
            late can never belong to a closed window.
        deleted: key, window and origin of the early rows of sessions that now start earlier (R34); None if there are none.
    """

    columns: dict[str, Column]
    late: Late
    keys: I64
    inputs: Records
    aggregation: "Aggregation"
    states: dict[str, Column]
    closed_before: I64 | None = None
    deleted: dict[str, Column] | None = None


def stored_keys(pipeline: PlannedPipeline, state: Mapping[str, NDArray[Any]]) -> tuple[list[Spans], I64]:
    """Return the fields of all keys in the state of an `Aggregation`, and the event time of each.

    The time is `NO_TIME` unless keys have their own. Only the arrays of keys and clocks are needed.
    """
    keys = Interner(max(len(pipeline.key), 1))
    keys.restore({part: state[f"keys.{part}"] for part in ("arena", "at")})
    clocks = load_table(upgrade_clocks(state), "windows.keys", new_keys)
    ids = np.arange(keys.count)
    return [keys.column(field, ids) for field in range(keys.fields)], grown(
        restored(clocks, new_keys), keys.count, new_keys
    )["time"][ids]


class Aggregation:
    """The open windows of a pipeline in one partition. Not thread-safe.

    ``exported`` names the aggregates whose states rollups merge. Events before the offset ``identified_from`` have no identity
    (R36). It is `FOREVER` after a state without identities was restored, until the caller sets it.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        *,
        partition: int,
        generation: int = 0,
        upstream_partitions: int = 0,
        exported: Collection[str] = (),
        previews: PreviewSource | None = None,
    ) -> None:
        self.pipeline = pipeline
        self.partition = partition
        self.generation = generation
        self._upstream_partitions = upstream_partitions
        self._state_columns = [state_column(name) for name in exported]
        self._keys = Interner(max(len(pipeline.key), 1))
        self._translation = IdTranslation(self._keys, self._keys)
        self._record_keys = Interner()
        self.last_offset = -1
        self.identified_from = 0
        #: How often `forget_keys` has made the ids of keys invalid.
        self.renumberings = 0
        kind = _ENGINES.get(type(pipeline.window), AlignedWindows)
        self.windows: OpenWindows = kind(pipeline, upstream_partitions=upstream_partitions, exported=exported)
        self._can_be_partly_late = pipeline.window.is_merging or self.windows.config.cover > 1
        self._previews = previews
        # Previews have already waited upstream.
        self._table = Destination(pipeline.name, 0.0 if previews else pipeline.early_ms / 1000)
        # The revision of a window is its count. That of a key is the offset after its last batch.
        self._window_flags = DirtyFlags() if pipeline.early_ms and kind is AlignedWindows else None
        self._key_flags: dict[Destination, DirtyFlags] = defaultdict(DirtyFlags)
        self._key_revisions = no_places(0)
        self._has_batches = False
        # The windows that the end of a backlog has published as of `last_offset`.
        self._slots_after_backlog = no_places(0)

    def process(self, batch: StageBatch) -> Aggregated:
        """Aggregate a batch, and set ``last_offset`` to its last offset."""
        inputs = self._inputs(batch)
        closed_before = self.closed_for(inputs.key) if self._can_be_partly_late else None
        rows, late = self._fold_inputs(inputs, batch)
        self._has_batches = True
        self._note_published(rows)
        deleted = self._delete_former_starts(inputs)
        # Until keys have marks, they need no revisions: the first flush publishes all of them.
        if self._key_flags:
            self._key_revisions = grown(self._key_revisions, self._keys.count, no_places)
            self._key_revisions[inputs.key[inputs.key >= 0]] = self.last_offset + 1
        states = {name: rows.aggregates[name] for name in self._state_columns}
        return Aggregated(self.columns(rows), late, rows["key"], inputs, self, states, closed_before, deleted)

    def _delete_former_starts(self, inputs: Records) -> dict[str, Column] | None:
        """Return the deletions of the last batch. Whether their rows exist is unknown: another worker may have written them."""
        if not isinstance(self.windows, SessionWindows):
            return None
        records, starts = self.windows.former_starts()
        if not len(records):
            return None
        rows = np.zeros(len(records), ROW)
        rows["key"], rows["offset"] = inputs.key[records], inputs.offset[records]
        rows["start"], rows["end"] = starts, self.pipeline.window.end_of(starts)
        # A session whose row is deleted must not be missing for a whole interval.
        self._key_flags[self._table].mark_urgent(rows["key"])
        return self.columns(Rows(rows, {}))

    def process_backlog(self, batch: StageBatch) -> Aggregated:
        """Like `process`, but without early rows, since the next batches replace most of them. See `flush`."""
        config = self.windows.config
        self.windows.config = config._replace(defers_early_rows=True)
        try:
            return self.process(batch)
        finally:
            self.windows.config = config

    def fold(self, batch: StageBatch) -> tuple[Rows, Late]:
        """Aggregate a batch like `process`, but return the rows in the engine's format (see `columns`)."""
        return self._fold_inputs(self._inputs(batch), batch)

    def _fold_inputs(self, inputs: Records, batch: StageBatch) -> tuple[Rows, Late]:
        if len(batch):
            self.last_offset = int(batch.offset[-1])
            self._slots_after_backlog = no_places(0)
        columns = batch.events.columns
        return self.windows.process(inputs, columns, keys=self._keys.count, record_keys=self._record_keys.count)

    def open_rows(self, offset: int) -> dict[str, Column]:
        """Return early rows of all open windows as of ``offset``, for the end of a bounded run."""
        return self.columns(self.still_open(offset))

    def still_open(self, offset: int) -> Rows:
        """Return the rows of `open_rows` in the engine's format."""
        return self.windows.open_rows(offset)

    @property
    def has_previews(self) -> bool:
        """Whether all early rows have to include previews: otherwise two rows with one offset would differ."""
        return self._previews is not None and self._previews.newest >= 0

    def flush(self, request: Flush, rollup: Destination | None = None) -> dict[str, Column] | None:
        """Return the dirty rows that are due, as early rows of ``last_offset``; None if there are none.

        The caller publishes them to the table, or as previews to a ``rollup``. These also have the exported states.
        """
        source = self
        rows = None
        match request.reason:
            case FlushReason.TIMER if rollup:
                source, rows = self._flush_keys(request.now, rollup)
                return source.columns_with_states(rows) if rows else None
            case _ if rollup:
                return None
            case FlushReason.TIMER if self.has_previews or (self.pipeline.window.is_merging and self.pipeline.early_ms):
                source, rows = self._flush_keys(request.now, self._table)
            case FlushReason.TIMER if self._window_flags:
                rows = self._flush_windows(request.now, self._window_flags)
            case FlushReason.TIMER | FlushReason.END_OF_BACKLOG:
                rows = self._flush_backlog()
            case FlushReason.END_OF_RUN:
                source, _ = self._with_previews(self.last_offset)
                rows = source._flush_all()
        return source.columns(rows) if rows else None

    def _flush_windows(self, now: float, flags: DirtyFlags) -> Rows | None:
        """Return the rows of the windows that have been dirty for ``early_ms`` (R37)."""
        windows = self.windows.arrays.windows
        revisions = np.where(windows["key"] >= 0, windows["count"], 0)
        slots = flags.take_due(revisions, now - self.pipeline.early_ms / 1000 - GRACE_SECONDS)
        if self._has_batches:  # the first one may have waited for long
            flags.flushed_at = now
        return self._early_rows(slots)

    def _flush_keys(self, now: float, destination: Destination) -> tuple["Aggregation", Rows | None]:
        """Return the rows of all open windows of dirty keys (R37, R49), with the aggregation that made them."""
        flags = self._key_flags[destination]
        copy_seconds = self.state_bytes() / COPIED_BYTES_PER_SECOND if self.has_previews else 0.0
        deadline = now - max(destination.interval_seconds, copy_seconds)
        if flags.flushed_at > deadline:
            return self, self._rows_of_keys(flags.take_urgent())
        keys = flags.take_due(self._key_revisions, deadline)
        if flags.flushed_offset == NEVER_FLUSHED:
            keys = np.arange(self._keys.count)
        elif not len(keys) and (self._previews is None or self._previews.newest <= flags.flushed_offset):
            return self, None
        source, preview_keys = self._with_previews(flags.flushed_offset)
        flags.flushed_at = now
        flags.flushed_offset = self.last_offset
        return source, source._rows_of_keys(np.append(keys, preview_keys))

    def _flush_backlog(self) -> Rows | None:
        """Return the rows that batches have left dirty (R33). With previews, only `_flush_keys` can compute them."""
        rows = self.windows.take_due_rows(self.last_offset)
        if not rows or self.has_previews:
            return None
        self._note_published(rows)
        self._slots_after_backlog = rows["slot"].copy()
        return rows

    def _flush_all(self) -> Rows | None:
        """Return the rows of all open windows (R31), unless the end of a backlog has just published the same."""
        if not isinstance(self.windows, ClosingWindows):
            return self.still_open(self.last_offset)
        is_due = self.windows.arrays.windows["key"] >= 0
        is_due[self._slots_after_backlog] = False
        return self._early_rows(np.flatnonzero(is_due))

    def _note_published(self, rows: Rows) -> None:
        if self._window_flags and rows:
            # The next window in the slot of a final one begins with no events.
            self._window_flags.note_published(rows["slot"], np.where(rows["final"], 0, rows["count"]))

    def _rows_of_keys(self, keys: I64) -> Rows | None:
        return (
            self._early_rows(np.flatnonzero(np.isin(self.windows.arrays.windows["key"], keys))) if len(keys) else None
        )

    def _early_rows(self, slots: I64) -> Rows | None:
        assert isinstance(self.windows, ClosingWindows)
        order = np.argsort(self.windows.arrays.windows["start"][slots], kind="stable")
        return self.windows.early_rows(slots[order], self.last_offset) if len(slots) else None

    def _with_previews(self, offset: int) -> tuple["Aggregation", I64]:
        """Return an aggregation that also has the previews as its last events, and its keys with previews after an offset."""
        if self._previews is None or (batch := self._previews.as_events()) is None:
            return self, no_places(0)
        copy = Aggregation(
            self.pipeline,
            partition=self.partition,
            generation=self.generation,
            upstream_partitions=self._upstream_partitions,
            exported=self.windows.accumulators.context.exported,
        )
        copy.restore(arrays_of(self.state()))
        keys = copy.process_backlog(batch).inputs.key
        copy.last_offset = self.last_offset
        return copy, keys[(keys >= 0) & (batch.offset > offset)]

    def open_ends(self) -> tuple[I64, I64]:
        """Return the key id and the end of each open window."""
        windows = self.windows.arrays.windows
        is_open = windows["key"] >= 0
        # A session ends like a new one of its last event.
        starts = windows["last" if self.pipeline.window.is_merging else "start"][is_open]
        return windows["key"][is_open], self.pipeline.window.end_of(starts)

    def record_key_ids(self) -> I64:
        """Return the id of the record key of each key, by key id; −1 if it has none."""
        ids, siblings = no_places(len(self.windows.keys)), self.windows.keys["sibling"]
        owners = np.arange(self._record_keys.count)
        keys = self.windows.arrays.record_keys[owners]
        while (is_key := keys >= 0).any():
            keys, owners = keys[is_key], owners[is_key]
            ids[keys] = owners
            keys = siblings[keys]
        return ids

    def record_keys(self, ids: I64) -> Spans:
        """Return the record keys with the given ids."""
        return self._record_keys.column(0, ids)

    def key_ids(self, columns: Sequence[Spans]) -> I64:
        """Return the ids of keys, int64[n]; new keys get the next ids. ``columns`` has one column per key field."""
        return self._keys.ids(columns)

    def key_columns(self, ids: I64) -> list[Spans]:
        """Return the keys with the given ids, in the form of `keys.key_spans`."""
        return [self._keys.column(i, ids) for i in range(self._keys.fields)]

    @property
    def key_count(self) -> int:
        """The number of known keys."""
        return self._keys.count

    @property
    def record_key_count(self) -> int:
        """The number of known record keys."""
        return self._record_keys.count

    def forget_keys(self, is_forgotten: Mask, ids: I64, closed_through: int) -> None:
        """Forget the clocks of keys without open windows, and close the windows of all unknown keys through a time.

        Only the keys with the ascending ``ids`` keep their names, and are renumbered from 0. They include all that are not
        forgotten.
        """
        assert isinstance(self.windows, ClosingWindows)
        record_keys = Interner()
        owners = no_places(len(ids))
        if self.pipeline.time == "key":  # otherwise keyed ticks have no effect
            owners = np.where(is_forgotten[ids], -1, self.record_key_ids()[ids])
            owners[owners >= 0] = record_keys.ids([self.record_keys(owners[owners >= 0])])
            self.windows.reset_clocks(np.flatnonzero(is_forgotten), closed_through)
        self._record_keys = record_keys
        self.windows.keep_keys(ids, owners)
        self._key_revisions = grown(self._key_revisions, self._keys.count, no_places)[ids]
        for flags in self._key_flags.values():
            flags.keep(ids)
        columns = self.key_columns(ids)
        self._keys = Interner(self._keys.fields)
        self._keys.ids(columns)
        self._translation = IdTranslation(self._keys, self._keys)
        self.renumberings += 1

    def closed_for(self, ids: I64) -> I64:
        """Return the time through which each key's windows are closed, int64[n] (`layout.NO_TIME`: none are)."""
        if self.pipeline.time == "partition":
            return np.full(len(ids), self.windows.closed_through, np.int64)
        known = self.windows.keys["closed_through"]
        return np.where(ids < len(known), known[np.minimum(ids, len(known) - 1)], self.windows.closed_through)

    def columns(self, rows: Rows) -> dict[str, Column]:
        """Return emitted rows as the columns of the result schema."""
        n = len(rows)
        every = np.ones(n, np.bool_)

        def longs(name: str) -> Longs:
            return Longs(np.ascontiguousarray(rows[name]), every)

        def same(number: int) -> Longs:
            return Longs(np.full(n, number, np.int64), every)

        out: dict[str, Column] = {f: self._keys.column(i, rows["key"]) for i, f in enumerate(self.pipeline.key)}
        for name in self.pipeline.integer_keys:
            out[name] = parse_integers(self._keys.column(self.pipeline.key.index(name), rows["key"]))
        out["window_start"], out["window_end"] = longs("start"), longs("end")
        out |= {name: column for name, column in rows.aggregates.items() if name not in self._state_columns}
        out["duplicates"], out["final"] = longs("duplicates"), longs("final")
        out["generation"], out["source_partition"] = same(self.generation), same(self.partition)
        out["source_offset"] = longs("offset")
        return out

    def columns_with_states(self, rows: Rows) -> dict[str, Column]:
        """Return `columns`, and the states of the exported aggregates."""
        return self.columns(rows) | {name: rows.aggregates[name] for name in self._state_columns}

    def state(self, buffer: SnapshotBuffer | None = None) -> State:
        """Return a copy of the complete state by name, allocated from ``buffer``."""
        buffer = buffer or SnapshotBuffer(0)
        return {
            **self.windows.state(buffer, keys=self._keys.count, record_keys=self._record_keys.count),
            **with_prefix("keys", self._keys.state()),
            **with_prefix("record_keys", self._record_keys.state()),
            "last_offset": np.array([self.last_offset], np.int64),
            **({"identified_from": np.array([self.identified_from], np.int64)} if self.pipeline.identity_ms else {}),
        }

    def state_bytes(self) -> int:
        """Return the approximate size of `state` in bytes. Safe to call while a batch is processed."""
        return self.windows.state_bytes()

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore the arrays that `state` of this or an earlier version returned."""
        self.last_offset = int(state["last_offset"][0])
        if self.pipeline.identity_ms:
            self.identified_from = int(state["identified_from"][0]) if "identified_from" in state else FOREVER
        self._keys = Interner(self._keys.fields)  # a new one, because translations remember the ids of the old one
        self._keys.restore(part_of("keys", state))
        self._translation = IdTranslation(self._keys, self._keys)
        self._record_keys.restore(part_of("record_keys", state))
        self.windows.restore(upgrade(state, self.windows.accumulators))

    def _inputs(self, batch: StageBatch) -> Records:
        p, known = self.pipeline, self._keys.count
        is_event = batch.kind == EVENT
        key = self._key_ids(batch, is_event)
        time = np.require(batch.events.longs(p.event_time).values, requirements=("C", "W"))
        if not is_event.all():
            time = np.where(is_event, time, batch.tick)
        identity: tuple[Any, ...] = "identity", p.identity, p.identity_scope, p.identity_has_time and p.event_time
        if p.identity_ms and any(isinstance(batch.events.columns[name], Spans) for name in p.identity):
            identity += ("readable time",)
        if identity not in batch.shared:
            batch.shared[identity] = self.identities(batch.events, time)
        a, b = batch.shared[identity]
        if self.identified_from and len(batch) and batch.offset[0] < self.identified_from:
            a, b = (np.where(batch.offset < self.identified_from, NO_TIME, words) for words in (a, b))
        return Records(
            kind=batch.kind,
            offset=batch.offset,
            time=time,
            key=key,
            record_key=self._record_key_ids(batch, key, known),
            identity_a=a,
            identity_b=b,
            upstream=batch.upstream,
        )

    def _key_ids(self, batch: StageBatch, is_event: Mask) -> I64:
        """Return the key id of each event, and −1 for other records."""
        key = self.pipeline.key
        numbered: dict[tuple[str, ...], tuple[Interner, I64]] = batch.shared.setdefault(("keys",), {})
        if key in numbered:
            other_keys, other_ids = numbered[key]
            return self._translate_from(other_keys).ids(other_ids)
        key_columns = key_spans(batch.events.columns, key)
        for other_key, (other_keys, other_ids) in numbered.items():
            if set(other_key) < set(key) and self._keys.count <= MOST_KEYS_PER_SHORTER_KEY * other_keys.count:
                further_fields = [number for number, name in enumerate(key) if name not in other_key]
                ids = self._translate_from(other_keys).extended_ids(other_ids, key_columns, further_fields)
                break
        else:
            if not is_event.all():  # what is null gets no id
                key_columns[0] = replace(key_columns[0], length=np.where(is_event, key_columns[0].length, -1))
            ids = self._keys.ids(key_columns)
        numbered[key] = self._keys, ids
        return ids

    def _translate_from(self, other_keys: Interner) -> IdTranslation:
        if self._translation.source is not other_keys:
            self._translation = IdTranslation(other_keys, self._keys)
        return self._translation

    def _record_key_ids(self, batch: StageBatch, key: I64, known: int) -> I64:
        """Return record key ids where the engine needs them: at keyed ticks and first events of a key."""
        out = np.full(len(batch), -1, np.int64)
        needed = batch.kind == KEYED_TICK
        if self._keys.count > known:
            needed |= key > np.maximum.accumulate(np.concatenate([[known - 1], key]))[:-1]
        if self.pipeline.time == "key" and self.windows.closed_through > NO_TIME:
            # A forgotten key may still have its id.
            siblings = self.windows.keys["sibling"]
            has_id = (key >= 0) & (key < known)
            needed |= has_id & ((key >= len(siblings)) | (siblings[np.minimum(key, len(siblings) - 1)] == UNKNOWN))
        rows = np.flatnonzero(needed)
        if len(rows):
            out[rows] = self._record_keys.ids([batch.record_key.take(rows)])
        return out

    def identities(self, events: EventColumns, time: I64) -> tuple[I64, I64]:
        """Return two words per event, equal only for equal identities (strings: except for 128-bit hash collisions).

        (NO_TIME, NO_TIME) where no identity field has a value.
        """
        p, columns, n = self.pipeline, events.columns, len(time)
        if p.identity == UPSTREAM_IDENTITY:
            part, offset, index = (
                events.longs(f).values for f in ("upstream_partition", "upstream_offset", "upstream_index")
            )
            return (part << 32) | index, offset
        if not p.identity:
            no_identity = np.full(n, NO_TIME, np.int64)
            return no_identity, no_identity
        first = columns[p.identity[0]]
        if (
            isinstance(first, Longs)
            and p.identity_has_time
            and not p.identity_scope
            and (first.valid >= events.ok).all()
        ):
            # Every event has a sequence number. The same words follow below, but operations with a mask are slow.
            return time << TAG_BITS | 1, np.require(first.values, requirements=("C", "W"))
        a, b = np.full(n, NO_TIME, np.int64), np.full(n, NO_TIME, np.int64)
        x: I64 | int
        y: I64
        undecided = np.ones(n, np.bool_)
        for tag, name in enumerate(p.identity, 1):
            column = columns[name]
            if isinstance(column, Spans):
                here = undecided & (column.length >= 0)
                x, y = hash_spans(column, tag).view(np.int64), hash_spans(column, ~tag & 0xFFFF).view(np.int64)
                if p.identity_ms:  # to forget an identity, its time must be readable from the first word
                    x = tag
            elif isinstance(column, Doubles):
                here = undecided & column.valid
                x, y = tag, (column.values + 0.0).view(np.int64)
            elif isinstance(column, Longs):
                here = undecided & column.valid
                x, y = tag, column.values
            else:
                raise PipelineError(f"pipeline {p.name}: identity field {name} is a list", hint="use scalar fields")
            np.copyto(a, x, where=here)
            np.copyto(b, y, where=here)
            undecided &= ~here
            if not undecided.any():
                break
        if p.identity_has_time:
            np.bitwise_xor(a, time << TAG_BITS, out=a, where=~undecided)
        for seed, name in enumerate(p.identity_scope, 1):
            undecided |= is_null(columns[name])
            b = b * _ODD + hash_values(columns[name], seed)
        if p.identity_scope:
            a[undecided] = b[undecided] = NO_TIME
        return a, b


def hash_values(column: Column, seed: int) -> I64:
    """Return a 64-bit hash of each string or number."""
    if not isinstance(column, Spans):
        assert isinstance(column, Doubles | Longs)
        words = np.ascontiguousarray(column.values + 0)  # −0.0 becomes 0.0
        column = Spans(words.view(np.uint8), np.arange(len(words)) * 8, np.full(len(words), 8))
    return hash_spans(column, seed).view(np.int64)
