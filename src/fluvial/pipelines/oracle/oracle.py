"""The oracle: docs/reference/semantics.md, one record at a time, with lists and dicts.

It shares no code with the product and is meant to be read beside the text: the numbers in the comments are its steps. The
aggregates of a window are recomputed from the list of its events each time (`aggregates`).
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fluvial.pipelines.declare.functions import EventFunction
from fluvial.pipelines.declare.pipelines import UPSTREAM_IDENTITY
from fluvial.pipelines.declare.windows import Latest, Session
from fluvial.pipelines.oracle.aggregates import add_readings, aggregate
from fluvial.pipelines.oracle.series import Event, HeldEvent, Series
from fluvial.pipelines.oracle.windows import closed_through, covering
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.windows import Window

Kind = Literal["event", "tick", "keyed_tick", "bad"]
Row = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Record:
    """One record of a partition, decoded.

    ``timestamp`` is the broker's (epoch ms), ``key`` the record key, ``event`` an event's fields (times as epoch ms),
    ``time`` a tick's time T, ``upstream`` the upstream partition of a tick in a rekeyed topic, ``generation``
    that of the worker which has written the tick.
    """

    offset: int
    timestamp: int
    kind: Kind
    key: bytes | None = None
    event: Event | None = None
    time: int | None = None
    upstream: int | None = None
    generation: int | None = None


@dataclass(frozen=True, slots=True)
class LateRecord:
    """An event that arrived after its windows were final: C − t is ``late_by_ms``."""

    offset: int
    event: Event
    late_by_ms: int


@dataclass(frozen=True, slots=True)
class DeadRecord:
    """A record that was dead-lettered without any other effect, and why: ``bad``, ``invalid``, ``ancient`` or ``ahead``."""

    offset: int
    reason: Literal["bad", "invalid", "ancient", "ahead"]


@dataclass(slots=True)
class Ledger:
    """The number of records by outcome; `adds_up` is the contract's equation."""

    records: int = 0
    ticks: int = 0
    aggregated: int = 0
    duplicates: int = 0
    late: int = 0
    dead_lettered: int = 0
    filtered: int = 0

    def adds_up(self) -> bool:
        """Return whether every record has exactly one outcome."""
        read = self.aggregated + self.duplicates + self.late
        return self.records == self.ticks + read + self.dead_lettered + self.filtered


@dataclass(slots=True)
class OracleResult:
    """Everything that follows from a prefix of one partition.

    ``rows`` are in the order they were written, early ones too; each has every column of the result row: the key
    fields, window_start, window_end, the aggregates, duplicates, final, generation, source_partition, source_offset.
    ``deleted`` has key, start and origin of the rows that sessions have left behind (R34).
    """

    rows: list[Row] = field(default_factory=list)
    late: list[LateRecord] = field(default_factory=list)
    dead: list[DeadRecord] = field(default_factory=list)
    ledger: Ledger = field(default_factory=Ledger)
    deleted: list[Row] = field(default_factory=list)


class _NullError(Exception):
    """A function has read a field that is null: so is its result."""


class _OneEvent:
    """One event as `declarations.Events`."""

    def __init__(self, event: Event) -> None:
        self._event = event

    def __len__(self) -> int:
        return 1

    def __getitem__(self, name: str) -> NDArray[Any]:
        value = self._event[name]
        if value is None:
            raise _NullError
        if isinstance(value, bytes):
            value = value.decode(errors="replace")
        return np.array([int(value) if isinstance(value, bool) else value])

    def get(self, name: str, default: Any) -> NDArray[Any]:
        return np.array([default]) if self._event[name] is None else self[name]

    def is_null(self, name: str) -> NDArray[np.bool_]:
        return np.array([self._event[name] is None])


def is_preview(record: Record) -> bool:
    """Return whether a record is the copy of an open window (R49)."""
    return record.event is not None and record.event.get("upstream_version") == -1


def as_read_by(pipeline: PlannedPipeline, event: Event) -> Event | None:
    """Return an event with the pipeline's computed fields; None when `where` drops it."""
    if pipeline.where is not None and not _value(pipeline.where, event):
        return None
    for computed in pipeline.computed:
        value = _value(computed.function, event)
        if value is not None and computed.type == "double":
            value = float(value)
        event = {**event, computed.name: value}
    filters = pipeline.filters
    return {**event, **{name: _value(function, event) for name, function in filters.items()}} if filters else event


def _value(function: EventFunction, event: Event) -> Any:
    try:
        with np.errstate(all="ignore"):
            return np.asarray(function(_OneEvent(event))).tolist()[0]
    except _NullError:
        return None


# 0001-01-01T00:00Z (R3).
EARLIEST_MS = -62_135_596_800_000

# R120.
FORGET_EVERY_OFFSETS = 65_536

NEVER = -math.inf
Instant = int | float  # epoch ms, or NEVER


def run(
    pipeline: PlannedPipeline,
    records: Iterable[Record],
    *,
    upstream_partitions: int = 0,
    max_ahead_ms: int = 300_000,
    generation: int = 0,
    partition: int = 0,
    exhausted: bool = False,
) -> OracleResult:
    """Return the results that the contract prescribes for the records of one partition, in offset order.

    ``upstream_partitions`` is the number of partitions that feed a rekeyed source topic; ``exhausted`` adds the early row of
    every window that is still open.
    """
    oracle = Oracle(pipeline, upstream_partitions, max_ahead_ms, generation, partition)
    for record in records:
        oracle.handle(record)
    if exhausted:
        oracle.exhaust()
    assert oracle.result.ledger.adds_up()
    return oracle.result


@dataclass(slots=True)
class OpenWindow:
    """A window that is not final: its aggregated events, and the offsets of its duplicates."""

    start: int
    end: int
    events: list[HeldEvent] = field(default_factory=list)
    identities: set[Any] = field(default_factory=set)
    duplicates: list[int] = field(default_factory=list)
    newest: Instant = NEVER  # the greatest time of its events
    next_early: Instant = NEVER
    early_at: int | None = None  # the offset of its newest early row

    @property
    def last(self) -> int:
        return max(t for _, t, _ in self.events)


@dataclass(slots=True)
class Key:
    """The state of one pipeline key; the letters are those of the contract."""

    values: tuple[Any, ...]
    record_key: bytes | None
    K: Instant = NEVER
    H: Instant = NEVER
    C: Instant = NEVER
    windows: list[OpenWindow] = field(default_factory=list)
    series: Series = field(default_factory=Series)


class Oracle:
    """One partition of one pipeline, record by record: see `run`."""

    def __init__(
        self, pipeline: PlannedPipeline, upstream_partitions: int, max_ahead_ms: int, generation: int, partition: int
    ) -> None:
        self.pipeline = pipeline
        self.aggregates = pipeline.named_aggregates
        self.is_ordered = bool(self.aggregates.ordered())
        self.max_ahead_ms = max_ahead_ms
        self.generation = generation
        self.partition = partition
        self.rekeyed = pipeline.source in {rekey.topic for rekey in pipeline.upstream}
        if self.rekeyed and (upstream_partitions < 1 or pipeline.time != "partition"):
            raise ValueError("a rekeyed source has upstream partitions and partition time")
        self.announced: list[Instant] = [NEVER] * upstream_partitions
        self.newest_copies: dict[int, tuple[int, int]] = {}  # offset and index, by upstream partition
        self.P: Instant = NEVER
        self.closed_at: Instant = NEVER
        self.next_close: Instant = math.inf  # with partition time: no window closes before P is here
        self.C: Instant = NEVER  # of unknown keys; with partition time, of every key
        self.keys: dict[tuple[Any, ...], Key] = {}
        self.of_record_key: dict[bytes | None, list[Key]] = {}
        self.busy: dict[tuple[Any, ...], Key] = {}  # those with open windows, in the order in which they were last seen
        self.offset = -1
        self.identified_from = 0  # R36
        self.forgets_from = 0  # R120; a sample of the keys could not tell
        self.forgets_until = 0
        self.disorder_ms = pipeline.disorder_ms
        self.result = OracleResult()

    # One record.

    def handle(self, record: Record) -> None:
        begins_period = record.offset // FORGET_EVERY_OFFSETS > self.offset // FORGET_EVERY_OFFSETS
        forgets = 0 < self.forgets_from <= record.offset < (self.forgets_until or math.inf)
        if begins_period and forgets and self.P > NEVER:
            self._move_horizon()
        self.offset = record.offset
        self.result.ledger.records += 1
        match record.kind:
            case "event":
                self._event(record)
            case "tick":
                self._partition_tick(record)
            case "keyed_tick":
                self._keyed_tick(record)
            case "bad":
                self._dead_letter("bad")

    def exhaust(self) -> None:
        if isinstance(self.pipeline.window, Latest):
            return
        for key in self.keys.values():
            for window in key.windows:
                self.write(key, window, final=False)

    def _partition_tick(self, record: Record) -> None:
        assert record.time is not None
        if self.rekeyed:
            if record.upstream is None or not 0 <= record.upstream < len(self.announced):
                self._dead_letter("bad")
                return
            if self.pipeline.is_repartitioned and (record.generation or 0) != self.generation:  # R47
                self.result.ledger.filtered += 1
                return
            self.announced[record.upstream] = max(self.announced[record.upstream], record.time)
            self.P = max(self.P, min(self.announced))
        else:
            self.P = max(self.P, record.time)  # 1
        self.result.ledger.ticks += 1
        self._close_by_partition()  # 2

    def _keyed_tick(self, record: Record) -> None:
        assert record.time is not None
        assert record.key is not None
        if self.rekeyed:
            self._dead_letter("bad")
            return
        self.result.ledger.ticks += 1
        for key in list(self.of_record_key.get(record.key, ())):
            self._note_event(key)
            if self.pipeline.time == "key" and not isinstance(self.pipeline.window, Latest):
                self._advance(key, record.time)

    def _event(self, record: Record) -> None:
        assert record.event is not None
        t = record.event[self.pipeline.event_time]
        if t is None:
            self._dead_letter("invalid")
            return
        if t < EARLIEST_MS:
            self._dead_letter("ancient")
            return
        if not self.rekeyed and t > record.timestamp + self.max_ahead_ms:
            self._dead_letter("ahead")
            return
        event = as_read_by(self.pipeline, record.event) if self._is_new(record.event) else None
        if not is_valid(self.pipeline, event):
            self._dead_letter("invalid")
            return
        if not self.rekeyed:
            self.P = max(self.P, t)  # 1
        self._close_by_partition()  # 2
        if event is None:
            self.result.ledger.filtered += 1
            return
        values = tuple(event[name] for name in self.pipeline.key)
        key = self.known_key(values, record.key)
        if key is None:
            return
        self._note_event(key)  # 3
        if isinstance(self.pipeline.window, Session):
            self._event_of_session(key, t, event, self.pipeline.window)
        elif isinstance(self.pipeline.window, Latest):
            self._event_of_latest(key, t, event)
        else:
            self._event_of_windows(key, t, event, self.pipeline.window)

    def _is_new(self, event: Event) -> bool:
        """Return False for a copy that is repeated or of another generation (R47), and for corrections that repairs apply."""
        if event.get("upstream_version") is not None:  # R95
            is_own = event.get("upstream_generation", self.generation) == self.generation
            is_corrected_live = self.pipeline.late == "repair" and isinstance(self.pipeline.window, Latest)
            return is_own and is_corrected_live and event["upstream_index"] >= 0
        if not self.pipeline.is_repartitioned:
            return True
        partition, place = event["upstream_partition"], (event["upstream_offset"], event["upstream_index"])
        if event["upstream_generation"] != self.generation or not 0 <= partition < len(self.announced):
            return False
        if place <= self.newest_copies.get(partition, (-1, -1)):
            return False
        self.newest_copies[partition] = place
        return True

    def known_key(self, values: tuple[Any, ...], record_key: bytes | None) -> Key | None:
        """Return the key with these values; it is known from now on (R4)."""
        if values not in self.keys:
            self.keys[values] = Key(values, record_key, C=self.C)
            self.of_record_key.setdefault(record_key, []).append(self.keys[values])
        return self.keys[values]

    def _move_horizon(self) -> None:
        """R120."""
        timeout = self.pipeline.idle_timeout_ms
        step = max(timeout // 4, 1)
        self.C = closed_through(self.pipeline.window, (self.P - timeout) // step * step)
        self.keys = {values: key for values, key in self.keys.items() if max(key.H, key.C) > self.C}
        self.of_record_key = {}
        for key in self.keys.values():
            self.of_record_key.setdefault(key.record_key, []).append(key)

    # Steps 4 to 6.

    def _event_of_windows(self, key: Key, t: int, event: Event, aligned: Window) -> None:
        C = self._closed_through(key)
        identity = self._identity(t, event) if self.offset >= self.identified_from else None
        aggregated = duplicate = False
        for start, end in covering(aligned, t):
            if end <= C:
                continue
            window = next((w for w in key.windows if w.start == start), None)
            if window is not None and t < (accepted_from := self._accepted_from(window, identity)):  # R35, R64
                C = accepted_from
                break
            if window is not None and identity is not None and identity in window.identities:
                window.duplicates.append(self.offset)
                duplicate = True
                continue
            if window is None:
                window = OpenWindow(start, end)
                key.windows.append(window)
                self.busy[key.values] = key
            self._hold(key, window, t, event, identity)
            aggregated = True
        if aggregated:
            self.result.ledger.aggregated += 1
            if self.pipeline.time == "key":
                self._advance(key, t)
        elif duplicate:
            self.result.ledger.duplicates += 1
        else:
            self._late(event, C, t)

    def _accepted_from(self, window: OpenWindow, identity: Any) -> Instant:
        limits: list[Instant] = [NEVER]
        if self.pipeline.identity_ms and identity is not None:
            limits.append(window.newest - self.pipeline.identity_ms - self.pipeline.lateness_ms)
        if self.disorder_ms:
            limits.append(min(window.newest, self.P) - self.disorder_ms)
        return max(limits)

    def _event_of_session(self, key: Key, t: int, event: Event, session: Session) -> None:
        gap = session.gap_ms
        C = self._closed_through(key)
        if t + gap <= C:
            self._late(event, C, t)
            return
        identity = self._identity(t, event)
        near = sorted(
            (w for w in key.windows if w.start - gap <= t <= w.last + gap),
            key=lambda w: w.start,
        )
        if identity is not None:
            for window in near:
                if identity in window.identities:
                    window.duplicates.append(self.offset)
                    self.result.ledger.duplicates += 1
                    return
        merged = OpenWindow(t, t + gap)
        for window in near:
            key.windows.remove(window)
            if t < window.start:
                self._delete(key, window.start)
            merged.events += window.events
            merged.identities |= window.identities
            merged.duplicates += window.duplicates
        merged.start = min([t] + [held_t for _, held_t, _ in merged.events])
        merged.end = max([t] + [held_t for _, held_t, _ in merged.events]) + gap
        key.windows.append(merged)
        self.busy[key.values] = key
        self._hold(key, merged, t, event, identity)
        self.result.ledger.aggregated += 1
        if self.pipeline.time == "key":
            self._advance(key, t)

    def _event_of_latest(self, key: Key, t: int, event: Event) -> None:
        """R70 to R72. The key's only window has its newest event, and the identities of all events with that time."""
        identity, held = self._identity(t, event), key.windows[0] if key.windows else None
        if held is not None and t >= held.start and identity in held.identities:
            self.result.ledger.duplicates += 1
            return
        self.result.ledger.aggregated += 1
        if held is not None and t < held.start:
            return
        window = held if held is not None and t == held.start else OpenWindow(t, t + 1)
        window.events = [(self.offset, t, event)]
        if identity is not None:
            window.identities.add(identity)
        key.windows, self.busy[key.values] = [window], key
        self.write(key, window, final=False)

    def _hold(self, key: Key, window: OpenWindow, t: int, event: Event, identity: Any) -> None:
        is_first = not window.events
        self.next_close = min(self.next_close, window.end + self.pipeline.lateness_ms)
        window.events.append((self.offset, t, event))
        window.newest = max(window.newest, t)
        if self.is_ordered:
            add_readings(self.aggregates, key.series, window.events[-1])
        if identity is not None:
            window.identities.add(identity)
        early_ms = self.pipeline.early_ms
        if early_ms == 0 or isinstance(self.pipeline.window, Session):
            return
        if is_first:
            window.next_early = t + early_ms
        elif t >= window.next_early:
            self.write(key, window, final=False)
            window.next_early = t + early_ms

    def _identity(self, t: int, event: Event) -> Any:
        if self.pipeline.identity == UPSTREAM_IDENTITY:
            return (event["upstream_partition"], event["upstream_offset"], event["upstream_index"])
        scope = tuple(event[name] for name in self.pipeline.identity_scope)
        for name in self.pipeline.identity:
            if event[name] is not None and None not in scope:
                # Python's 0.0 == -0.0 (and equal hashes) is the rule; the deciding field is part of the identity.
                return (name, event[name], t if self.pipeline.identity_has_time else None, scope)
        return None

    # Closing.

    def _close_by_partition(self) -> None:
        # While P does not advance, it cannot close anything more: this only saves time.
        if self.closed_at == self.P or isinstance(self.pipeline.window, Latest):
            return
        self.closed_at = self.P
        if self.pipeline.time == "partition":
            if self.next_close <= self.P:
                for key in list(self.busy.values()):
                    self._finish(key, [w for w in key.windows if w.end + self.pipeline.lateness_ms <= self.P])
                ends = (w.end for key in self.busy.values() for w in key.windows)
                self.next_close = min(ends, default=math.inf) + self.pipeline.lateness_ms
            self.C = closed_through(self.pipeline.window, self.P - self.pipeline.lateness_ms)
            return
        # R7: the keys that have been silent longest come first.
        silent = list(takewhile(lambda k: self.pipeline.idle_timeout_ms <= self.P - k.H, self.busy.values()))
        for key in silent:
            key.C = max(w.end for w in key.windows)
            self._finish(key, list(key.windows))

    def _advance(self, key: Key, t: int) -> None:
        key.K = max(key.K, t)
        self._finish(key, [w for w in key.windows if w.end + self.pipeline.lateness_ms <= key.K])
        key.C = max(key.C, closed_through(self.pipeline.window, key.K - self.pipeline.lateness_ms))

    def _finish(self, key: Key, windows: list[OpenWindow]) -> None:
        for window in sorted(windows, key=lambda w: w.start):
            self.write(key, window, final=True)
            key.windows.remove(window)
        if not key.windows:
            self.busy.pop(key.values, None)

    def _closed_through(self, key: Key) -> Instant:
        return self.C if self.pipeline.time == "partition" else key.C

    def _note_event(self, key: Key) -> None:
        key.H = self.P
        if key.values in self.busy:
            self.busy[key.values] = self.busy.pop(key.values)

    # What is written.

    def _late(self, event: Event, C: Instant, t: int) -> None:
        self.result.ledger.late += 1
        self.result.late.append(LateRecord(self.offset, event, int(C - t)))

    def _delete(self, key: Key, start: int) -> None:
        origin = {"generation": self.generation, "source_partition": self.partition, "source_offset": self.offset}
        self.result.deleted.append(
            {**dict(zip(self.pipeline.key, key.values, strict=True)), "window_start": start, **origin}
        )

    def _dead_letter(self, reason: Any) -> None:
        self.result.ledger.dead_lettered += 1
        self.result.dead.append(DeadRecord(self.offset, reason))

    def write(self, key: Key, window: OpenWindow, *, final: bool) -> None:
        """Add a row of the window in its current state."""
        window.early_at = self.offset
        self.result.rows.append(self.row(key.values, window, final=final, offset=self.offset))

    def row(
        self, values: tuple[Any, ...], window: OpenWindow, *, final: bool, offset: int, series: Series | None = None
    ) -> Row:
        """Return a window's row as of an offset. ``series`` replaces the readings of its key."""
        row: Row = dict(zip(self.pipeline.key, values, strict=True))
        row["window_start"] = window.start
        row["window_end"] = window.end
        series = series or (self.keys[values].series if values in self.keys else Series())
        row.update(aggregate(self.aggregates, window.events, (window.start, window.end), series, offset))
        row["duplicates"] = sum(at <= offset for at in window.duplicates)
        row["final"] = final
        row["generation"] = self.generation
        row["source_partition"] = self.partition
        row["source_offset"] = offset
        return row


def is_valid(pipeline: PlannedPipeline, event: Event | None) -> bool:
    """Return whether key, event time and value are there and no double that the pipeline reads is NaN or infinite.

    An event that the pipeline does not read (None) is valid for it.
    """
    if event is None:
        return True
    values = [pipeline.value] if pipeline.value else []
    if any(event[name] is None for name in (*pipeline.key, pipeline.event_time, *values)):
        return False
    read = [event[name] for name in (*pipeline.key, *pipeline.finite_fields)]
    return all(math.isfinite(x) for x in read if isinstance(x, float))
