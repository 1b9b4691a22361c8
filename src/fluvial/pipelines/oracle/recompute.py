"""The rows that a table must hold after a prefix of a partition: final rows, and the windows that are still open.

A sample has the same keys for the same seed. It is found in one pass, without knowing all keys first.
"""

from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from heapq import heappush, heapreplace
from typing import Any

from fluvial.operations.audit.options import WindowStarts
from fluvial.pipelines.declare.windows import Session
from fluvial.pipelines.oracle.aggregates import add_readings
from fluvial.pipelines.oracle.oracle import Instant, Key, OpenWindow, Oracle, Record, Row, is_preview
from fluvial.pipelines.oracle.repaired import RepairedRows
from fluvial.pipelines.oracle.series import Event, Series
from fluvial.pipelines.oracle.windows import covering
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.windows import Window

Values = tuple[Any, ...]
# Offset, event time, event, identity.
Member = tuple[int, int, Event, Any]
_ALL_WINDOWS = WindowStarts()


def every_key(values: Values) -> bool:
    """Select all keys."""
    return True


class Recompute(Oracle):
    """The oracle for large logs: it leaves out early rows that are overwritten, and keys that are not selected.

    Every record still advances the partition's time, on which the selected keys depend, too. The ledger covers the partition
    only if all keys are selected.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        *,
        partition: int,
        upstream_partitions: int = 0,
        max_ahead_ms: int = 300_000,
        generation: int = 0,
        wants: Callable[[Values], bool] = every_key,
        span: WindowStarts = _ALL_WINDOWS,
        replayed: Sequence[WindowStarts] = (),
        has_repairs: bool = False,
    ) -> None:
        """Start before the first record.

        `replayed_row` can recompute the windows in ``replayed`` with their late events. With ``has_repairs``, all events of
        the selected keys are kept in ``repaired``.
        """
        super().__init__(pipeline, upstream_partitions, max_ahead_ms, generation, partition)
        self.repaired = None
        self.has_previews = False
        if has_repairs:
            self.repaired = RepairedRows(pipeline, upstream_partitions=upstream_partitions, generation=generation)
        self._record: Record | None = None
        self._wants = wants
        self._span = span
        self._replayed = replayed
        self._members: dict[Values, dict[int, list[Member]]] = {}
        self._closed: dict[Values, list[tuple[int, int, int]]] = {}
        # For replayed rows: each key's readings including the late ones, and its identities by the start of their window.
        self._all_readings: dict[Values, tuple[Series, set[tuple[int, Any]]]] = {}
        self.columns: tuple[str, ...] = ()
        self.finals: dict[Values, dict[int, tuple[Any, ...]]] = {}

    def known_key(self, values: Values, record_key: bytes | None) -> Key | None:
        """Return the key if it is selected."""
        if not self._wants(values):
            return None
        if self.repaired is not None and self._record is not None:
            self.repaired.add_event(values, self._record)
        return super().known_key(values, record_key)

    def handle(self, record: Record) -> None:
        """Process the next record."""
        super().handle(record)
        if self.has_previews and self.repaired is not None:
            self.repaired.note_partition_time(record.offset, self.P)

    def _event(self, record: Record) -> None:
        self._record = record
        if is_preview(record):
            self.has_previews = True
            values = tuple((record.event or {})[name] for name in self.pipeline.key)
            if self.repaired is not None and self._wants(values):
                self.repaired.add_preview(values, record, closed_through=self.C)
        elif self.repaired is not None and record.event and record.event.get("upstream_version") is not None:
            self.repaired.add_correction(record)
        super()._event(record)

    def write(self, key: Key, window: OpenWindow, *, final: bool) -> None:
        """Keep a final row; of an early one, keep only the offset."""
        if window.start not in self._span:
            return
        if not final:
            window.early_at = self.offset
            return
        row = self.row(key.values, window, final=True, offset=self.offset)
        self.columns = tuple(row)
        self.finals.setdefault(key.values, {})[window.start] = tuple(row.values())
        self._closed.setdefault(key.values, []).append(_extent(window))

    def replayed_row(self, values: Values, start: int, *, offset: int) -> Row | None:
        """Return the row of a window as of an offset, with all late events; None if it has no event by then."""
        return self.row_of(values, start, self.members_of(values, start, before=offset + 1), offset=offset)

    def members_of(self, values: Values, start: int, *, before: int) -> list[Member]:
        """Return the events of a replayed window before an offset, including late and repeated ones."""
        return [member for member in self._members.get(values, {}).get(start, ()) if member[0] < before]

    def row_of(self, values: Values, start: int, members: Sequence[Member], *, offset: int) -> Row | None:
        """Return the final row of a window with these events; None if there are none."""
        window = self.pipeline.window
        if isinstance(window, Session):
            return None
        made = OpenWindow(*covering(window, start)[-1])
        for at, t, event, identity in members:
            if identity is not None and identity in made.identities:
                made.duplicates.append(at)
                continue
            made.events.append((at, t, event))
            if identity is not None:
                made.identities.add(identity)
        series = self._all_readings[values][0] if values in self._all_readings else None
        return self.row(values, made, final=True, offset=offset, series=series) if made.events else None

    def has_baseline(self, values: Values, start: int) -> bool:
        """Return whether each ordered aggregate has a reading of a key before an instant."""
        series = self.keys[values].series if values in self.keys else Series()
        return all(series.begins_before(name, start) for name in self.aggregates.ordered())

    def _event_of_windows(self, key: Key, t: int, event: Event, aligned: Window) -> None:
        if self._replayed:
            for start, _ in covering(aligned, t):
                if any(start in span for span in self._replayed):
                    member = self.offset, t, event, self._identity(t, event)
                    self._members.setdefault(key.values, {}).setdefault(start, []).append(member)
        if self._replayed and self.is_ordered:
            series, identities = self._all_readings.setdefault(key.values, (Series(), set()))
            identity = self._identity(t, event)
            in_windows = {(start, identity) for start, _ in covering(aligned, t)}
            if identity is None or not in_windows <= identities:
                add_readings(self.aggregates, series, (self.offset, t, event))
                identities |= in_windows
        super()._event_of_windows(key, t, event, aligned)

    def _late(self, event: Event, C: Instant, t: int) -> None:
        self.result.ledger.late += 1

    def _delete(self, key: Key, start: int) -> None:
        """Keep nothing: the session that has replaced the row is checked."""

    def _dead_letter(self, reason: Any) -> None:
        self.result.ledger.dead_lettered += 1

    def forget(self, values: Values) -> None:
        """Remove a key that is no longer selected."""
        if self.repaired is not None:
            self.repaired.forget(values)
        self.finals.pop(values, None)
        self._members.pop(values, None)
        self._closed.pop(values, None)
        self._all_readings.pop(values, None)
        self.busy.pop(values, None)
        key = self.keys.pop(values, None)
        if key is not None:
            self.of_record_key[key.record_key].remove(key)

    def final_rows(self) -> Iterator[Row]:
        """Yield the final rows."""
        for rows in self.finals.values():
            for row in rows.values():
                yield dict(zip(self.columns, row, strict=True))

    def windows_of(self, values: Values) -> list[tuple[int, int, int]]:
        """Return start, end and the offset of the newest event of each final or open window of a key."""
        windows = self.keys[values].windows if values in self.keys else []
        still_open = [_extent(window) for window in windows if window.start in self._span]
        return [*self._closed.get(values, ()), *still_open]

    def open_windows(self) -> Iterator[tuple[Values, OpenWindow]]:
        """Yield the windows that the prefix leaves open."""
        for key in self.busy.values():
            for window in key.windows:
                if window.start in self._span:
                    yield key.values, window


def _extent(window: OpenWindow) -> tuple[int, int, int]:
    return window.start, window.end, max(offset for offset, _, _ in window.events)


class Sample:
    """The ``size`` keys with the least hashes under a seed.

    The greatest selected hash only decreases. So a key that is rejected at its first event would always be rejected, and a
    selected key has been in the sample since its first event. ``evicted`` is called with every key that is replaced.
    """

    def __init__(self, size: int, seed: int, evicted: Callable[[Values], None] = lambda values: None) -> None:
        self._size = size
        self._salt = seed.to_bytes(8, "big", signed=True)
        self._heap: list[tuple[int, Values]] = []  # the greatest hash first: hashes are negated
        self._kept: set[Values] = set()
        self.evicted = evicted

    def __contains__(self, values: Values) -> bool:
        return values in self._kept

    def __len__(self) -> int:
        return len(self._kept)

    @property
    def keys(self) -> frozenset[Values]:
        """The current keys of the sample."""
        return frozenset(self._kept)

    def admits(self, values: Values) -> bool:
        """Return whether a key that was seen belongs to the sample; if so, add it."""
        if values in self._kept:
            return True
        rank = -self._hash(values)
        if len(self._heap) < self._size:
            heappush(self._heap, (rank, values))
        elif not self._size or rank <= self._heap[0][0]:
            return False
        else:
            _, gone = heapreplace(self._heap, (rank, values))
            self._kept.remove(gone)
            self.evicted(gone)
        self._kept.add(values)
        return True

    def would_hold(self, values: Values) -> bool:
        """Return whether a key, seen or not, would be in the sample if the log had it."""
        if values in self._kept or not self._size:
            return bool(self._size)
        return len(self._heap) < self._size or -self._hash(values) > self._heap[0][0]

    def _hash(self, values: Values) -> int:
        return int.from_bytes(blake2b(repr(values).encode(), digest_size=8, key=self._salt).digest(), "big")
