"""Read a result table with its write timestamps through the plain driver, and compare it with the expected rows."""

import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from operator import itemgetter
from typing import Any

from fluvial.operations.audit.differences import Kind, Outcome, RowDifference
from fluvial.pipelines.declare.windows import Latest, Session
from fluvial.pipelines.oracle.oracle import OpenWindow, Row
from fluvial.pipelines.oracle.recompute import Recompute, Values
from fluvial.pipelines.oracle.split_windows import CombiningReplay, combined_row, find_split_windows
from fluvial.pipelines.plan.planned import PlannedPipeline

OFFSET_BITS = 44
DAY_MS = 86_400_000
EXPIRY_TOLERANCE_MS = 60_000

# A row's pipeline key and its window's start.
Identity = tuple[Values, int]


@dataclass(frozen=True, slots=True)
class FoundRow:
    """A row of a table: its columns (times in epoch ms), the write timestamp of each regular cell, and its expiry (epoch ms)."""

    columns: Mapping[str, Any]
    written: Mapping[str, int | None]
    expires_ms: int | None = None


@dataclass(frozen=True, slots=True)
class AuditContext:
    """The state when the table was read: what was not settled yet, and what cannot be recomputed.

    ``covered`` is, by source partition, the offset before which everything has been processed; ``whole_from`` is the first window
    start (epoch ms) whose events are all still in the log; ``unsettled`` are rows that were being written, ``rejected`` those
    that the sink dead-lettered; ``replays`` has by generation the late events that a replay included ("unlimited": all,
    "declared": only those within the declared lateness). ``erased`` are keys of which rows were deleted on request.
    ``combining`` has the replays across partitions by generation. In the partitions ``in_backlog``, early rows may be missing
    or outdated. In those ``in_repair``, final rows may still be to come (R94).
    """

    generation: int
    covered: Mapping[int, int]
    now_ms: int
    whole_from: Mapping[int, int] = field(default_factory=dict)
    unsettled: Collection[Identity] = frozenset()
    rejected: Collection[Identity] = frozenset()
    replays: Mapping[int, str] = field(default_factory=dict)
    erased: Collection[Values] = frozenset()
    combining: Mapping[int, CombiningReplay] = field(default_factory=dict)
    in_backlog: Collection[int] = frozenset()
    in_repair: Collection[int] = frozenset()


class TableComparison:
    """Compares one table (or one replica of it) with the recomputed rows: pass every row to `row`, then call `finish`.

    ``differences`` keeps the first ``limit``; ``outcomes`` counts the rows by outcome, and ``cells`` the compared cells.
    ``split`` has the windows with events in several partitions that no replay has combined.
    """

    def __init__(
        self, pipeline: PlannedPipeline, recomputed: Iterable[Recompute], context: AuditContext, *, limit: int
    ) -> None:
        self.pipeline = pipeline
        self.outcomes: Counter[Outcome] = Counter()
        self.generations: Counter[int] = Counter()
        self.cells = 0
        self.problems = 0
        self.differences: list[RowDifference] = []
        self._limit = limit
        self._seen: set[Identity] = set()
        self._finals: dict[Identity, tuple[Recompute, tuple[Any, ...]]] = {}
        self._open: dict[Identity, tuple[Recompute, OpenWindow]] = {}
        self._parts: dict[int, Recompute] = {}
        for part in recomputed:
            self._parts[part.partition] = part
            for values, rows in part.finals.items():
                for start, row in rows.items():
                    self._finals[values, start] = part, row
            for values, window in part.open_windows():
                self._open[values, window.start] = part, window
        # The row of a latest event stands for its key, whichever event it has. Of several partitions, the newest counts.
        self._latest_starts = dict(sorted(self._open, key=itemgetter(1))) if isinstance(pipeline.window, Latest) else {}
        self._open = {row: window for row, window in self._open.items() if row == self._identity(*row)}
        self._now = replace(
            context,
            unsettled={self._identity(*row) for row in context.unsettled},
            rejected={self._identity(*row) for row in context.rejected},
        )
        self._split = {
            identity: parts
            for identity, parts in find_split_windows(pipeline, self._parts.values()).items()
            if not any(self._before_the_log(part.partition, (identity[0], part.start)) for part in parts)
            and identity[0] not in context.erased
        }
        self.split = {
            identity: parts
            for identity, parts in self._split.items()
            if not any(replay.includes(parts) for replay in context.combining.values())
        }
        self._combined_sessions: dict[Values, list[tuple[int, int]]] = {}

    def row(self, found: FoundRow) -> None:
        """Compare a row of the table. The caller omits rows of keys or windows that are not to be checked."""
        row, now = found.columns, self._now
        identity = self.identity(found)
        self._seen.add(identity)
        partition, offset, generation = row["source_partition"], row["source_offset"], row["generation"]
        beyond = offset is None or offset >= now.covered.get(partition, 0)
        combining = now.combining.get(generation)
        if identity in self._split and not (combining and combining.includes(self._split[identity])):
            self._note_split(identity)
        elif combining is not None:
            self.generations[generation] += 1
            self._compare_combined(identity, found, combining)
        elif self._has_previews(found):
            self._compare_open_rollup(identity, found)
        elif self._awaits_repair(identity, found):
            self._check_awaiting_repair(identity, found)
        elif self._accept_as_repaired(identity, found):
            pass
        elif generation is not None and generation > now.generation:
            self.generations[generation] += 1
            self._compare_replayed(identity, found)
        elif identity in now.unsettled:
            self._count("not settled")
        elif self._before_the_log(partition, identity):
            self._count("older than the log")
        elif identity in self._finals:
            self._compare(identity, found, self._final_row(identity))
        elif identity in self._open:
            part, window = self._open[identity]
            if beyond and generation == now.generation and partition == part.partition:
                self._count("not settled")
            elif isinstance(self.pipeline.window, Session) and not row["final"]:
                self._count("preview of a session")
            else:
                self._compare_open(identity, found, part, window)
        elif generation is not None and generation < now.generation:
            self.generations[generation] += 1
            self._count("of an older generation")
        elif beyond and partition in now.covered:
            self._count("not settled")
        elif isinstance(self.pipeline.window, Session) and row["final"] is False:
            self._count("preview of a session")
        else:
            self._count("not expected")
            self._differ(identity, "not expected", None, offset, None)

    def finish(self, owns: Callable[[Identity], bool] = lambda identity: True) -> None:
        """Find the missing rows; ``owns`` returns whether a replica has to have a copy of a row."""
        early = (i for i, (_, window) in self._open.items() if window.early_at is not None)
        for identity in (*self._finals, *early):
            if identity in self._seen or not owns(identity):
                continue
            part = (self._finals.get(identity) or self._open[identity])[0]
            is_held = identity not in self._finals and (part.partition in self._now.in_backlog or part.has_previews)
            if is_held or identity in self._now.unsettled:
                self._count("not settled")
            elif identity in self._now.rejected:
                self._count("dead-lettered by the sink")
            elif self._before_the_log(part.partition, identity):
                self._count("older than the log")
            elif self._expires(self._window_end(identity)) <= self._now.now_ms + EXPIRY_TOLERANCE_MS:
                self._count("expired")
            elif identity[0] in self._now.erased:
                self._count("erased")
            elif any(start < identity[1] < end for start, end in self._combined_sessions.get(identity[0], ())):
                self._count("replayed")
            elif part.repaired is not None and not part.repaired.row(
                *identity, before=self._now.covered[part.partition]
            ):
                self._count("deleted by a repair")
            else:
                self._count("missing")
                if identity in self._finals:
                    wanted = self._final_row(identity)
                else:
                    wanted = self._open_row(identity, self._open[identity][1].early_at or 0)
                self._differ(identity, "missing", None, None, wanted["source_offset"])

    def identity(self, found: FoundRow) -> Identity:
        """Return the identity of a row."""
        return self._identity(tuple(found.columns[name] for name in self.pipeline.key), found.columns["window_start"])

    def _identity(self, values: Values, start: int) -> Identity:
        return values, self._latest_starts.get(values, start)

    def expects(self, identity: Identity) -> bool:
        """Return whether the recomputed partitions have this window."""
        return identity in self._finals or identity in self._open

    def _has_previews(self, found: FoundRow) -> bool:
        """Return whether a row is that of an open window which may include open windows of its source (R49)."""
        row, part = found.columns, self._parts.get(found.columns["source_partition"])
        return part is not None and part.has_previews and row["final"] is False and row["window_end"] > part.C

    def _compare_open_rollup(self, identity: Identity, found: FoundRow) -> None:
        if self._is_unsettled(identity, found):
            self._count("not settled")
        elif self._can_recompute_early_row(identity, found):
            self._compare_early(identity, found, if_equal="equal")
        else:
            self._count("preview of a rollup")

    def _awaits_repair(self, identity: Identity, found: FoundRow) -> bool:
        """Return whether a row is an early one of a closed window, whose final row a due repair may still publish (R94)."""
        row = found.columns
        return identity in self._finals and row["final"] is False and row["source_partition"] in self._now.in_repair

    def _check_awaiting_repair(self, identity: Identity, found: FoundRow) -> None:
        """Report a wrong early row. A right one does not count as equal, because the table lacks the final one."""
        if self._is_unsettled(identity, found):
            self._count("not settled")
        elif self._can_recompute_early_row(identity, found) and not self._finals[identity][0].has_previews:
            self._compare_early(identity, found, if_equal="awaiting a repair")
        else:
            self._count("awaiting a repair")

    def _is_unsettled(self, identity: Identity, found: FoundRow) -> bool:
        covered = self._now.covered.get(found.columns["source_partition"], 0)
        return identity in self._now.unsettled or (found.columns["source_offset"] or 0) >= covered

    def _can_recompute_early_row(self, identity: Identity, found: FoundRow) -> bool:
        row = found.columns
        part = self._parts.get(row["source_partition"])
        if part is None or part.repaired is None or not part.repaired.knows(identity[0]):
            return False
        if isinstance(self.pipeline.window, Session) or self.pipeline.named_aggregates.ordered():
            return False
        is_current = (row["generation"] or 0) >= self._now.generation
        return is_current and identity[0] not in self._now.erased and not self._before_the_log(part.partition, identity)

    def _compare_early(self, identity: Identity, found: FoundRow, *, if_equal: Outcome) -> None:
        """Compare an early row with the events, corrections and previews up to its own offset."""
        row = found.columns
        repaired = self._parts[row["source_partition"]].repaired
        assert repaired is not None
        origin = {name: row[name] or 0 for name in ("generation", "source_offset")}
        candidates = list(repaired.early_rows(*identity, offset=origin["source_offset"]))
        if not candidates:
            self._count("not expected")
            self._differ(identity, "not expected", None, row["source_offset"], None)
            return
        expected = next((candidate for candidate in candidates if _has_cells(row, candidate)), candidates[0])
        self._compare(identity, found, expected | origin, if_equal)

    def _compare_open(self, identity: Identity, found: FoundRow, part: Recompute, window: OpenWindow) -> None:
        offset = found.columns["source_offset"]
        # At the end of a bounded run, an open window can have a newer row than its last early one (R31), never an older one.
        is_stale = window.early_at is not None and (offset is None or offset < window.early_at)
        if is_stale and part.partition in self._now.in_backlog:
            self._count("not settled")
        elif is_stale:
            self._count("different")
            self._differ(identity, "stale", "source_offset", offset, window.early_at)
        elif offset is None or not window.events or min(held[0] for held in window.events) > offset:
            self._count("not expected")
            self._differ(identity, "not expected", None, offset, None)
        elif isinstance(self.pipeline.window, Latest):
            self._compare(identity, found, self._open_row(identity, window.early_at or 0))
        else:
            self._compare(identity, found, self._open_row(identity, offset))

    def _accept_as_repaired(self, identity: Identity, found: FoundRow) -> bool:
        """Count or compare a row that a repair may have written (R90); return False if it is to be taken for another one."""
        row, now = found.columns, self._now
        part, offset, generation = self._parts.get(row["source_partition"]), row["source_offset"], row["generation"]
        if not self.pipeline.is_repaired or part is None or None in (offset, generation) or generation < now.generation:
            return False
        closed_at = self._final_row(identity)["source_offset"] if identity in self._finals else None
        if closed_at is not None and offset <= closed_at:
            return False
        if offset > now.covered.get(part.partition, 0) and generation == now.generation:
            self._count("not settled")
            return True
        if part.repaired is None:
            return False
        # A session can begin at any time before the first remaining record.
        is_cut = isinstance(self.pipeline.window, Session) and part.partition in now.whole_from
        is_cut = is_cut or self._before_the_log(part.partition, identity)
        if is_cut or identity[0] in now.erased or not part.repaired.knows(identity[0]):
            self._count("repaired")
            return True
        if (expected := part.repaired.row(*identity, before=offset)) is None:
            return False
        if not _has_cells(row, expected) and (closed_at is None or generation > now.generation):
            return False  # an early row, or that of a replay
        if generation > now.generation:
            self.generations[generation] += 1
        origin = {"generation": generation, "source_partition": part.partition, "source_offset": offset}
        # A repair can merge a closed session with an open one.
        if (
            not isinstance(self.pipeline.window, Session)
            and self.expects(identity)
            and offset <= now.covered[part.partition]
        ):
            origin["final"] = closed_at is not None
        self._compare(identity, found, expected | origin)
        return True

    def _note_split(self, identity: Identity) -> None:
        """Count a row that has the events of one partition only, unless a replay's row is about to replace it."""
        if identity in self._now.unsettled:
            self._count("not settled")
            return
        parts = self.split[identity] = self._split[identity]
        self._count("different")
        self._differ(identity, "split", None, sorted({part.partition for part in parts}), None)

    def _compare_combined(self, identity: Identity, found: FoundRow, replay: CombiningReplay) -> None:
        """Compare a row of a replay across partitions, if all of its events were read."""
        values, start = identity
        if isinstance(self.pipeline.window, Session):
            self._combined_sessions.setdefault(values, []).append((start, found.columns["window_end"]))
            self._count("replayed")
            return
        read = {partition: end for partition, end in replay.ends.items() if end}
        lacks_events = any(
            end > self._now.covered.get(p, 0) or self._before_the_log(p, identity) for p, end in read.items()
        )
        # The oracle has a key's earlier readings by partition only.
        is_ordered = bool(self.pipeline.named_aggregates.ordered())
        if not read or lacks_events or is_ordered or values in self._now.erased:
            self._count("replayed")
        elif (expected := combined_row(self._parts, values, start, read)) is None:
            self._count("not expected")
            self._differ(identity, "not expected", None, found.columns["source_offset"], None)
        else:
            self._compare(identity, found, expected | {"generation": found.columns["generation"]})

    def _compare_replayed(self, identity: Identity, found: FoundRow) -> None:
        row, now = found.columns, self._now
        partition, offset = row["source_partition"], row["source_offset"]
        lateness = now.replays.get(row["generation"])
        part = self._parts.get(partition)
        unknown = part is None or offset is None or offset >= now.covered.get(partition, 0) or identity[0] in now.erased
        if unknown or isinstance(self.pipeline.window, Session) or self._before_the_log(partition, identity):
            self._count("replayed")
            return
        assert part is not None
        wanted: Row | None = None
        if lateness == "unlimited":
            wanted = part.replayed_row(*identity, offset=offset)
        elif lateness == "declared" and identity in self._finals:
            wanted = self._final_row(identity)
        elif lateness != "declared":
            self._count("replayed")
            return
        if wanted is None:
            self._count("not expected")
            self._differ(identity, "not expected", None, offset, None)
        else:
            self._compare(identity, found, wanted | {"generation": row["generation"]})

    def _compare(self, identity: Identity, found: FoundRow, wanted: Row, if_equal: Outcome = "equal") -> None:
        differences: list[tuple[Kind, str | None, Any, Any]] = []
        for name, value in wanted.items():
            if name not in found.columns:
                differences.append(("cell", name, "no such column", value))
            elif bits(value) != bits(found.columns[name]):
                differences.append(("cell", name, found.columns[name], value))
        stamp = wanted["generation"] << OFFSET_BITS | wanted["source_offset"]
        stamps = {name: at for name, at in found.written.items() if at is not None}
        if len(set(stamps.values())) == 1 and stamp not in stamps.values():
            differences.append(("write timestamp", None, next(iter(stamps.values())), stamp))
        else:
            differences.extend(("write timestamp", name, at, stamp) for name, at in stamps.items() if at != stamp)
        differences += self._expiry(found, wanted)
        self.cells += len(wanted)
        self._count("different" if differences else if_equal)
        for difference in differences:
            self._differ(identity, *difference)

    def _expiry(self, found: FoundRow, wanted: Row) -> list[tuple[Kind, str | None, Any, Any]]:
        at = self._expires(wanted["window_end"])
        if not self.pipeline.table.retention_days:
            return [("expiry", None, found.expires_ms, None)] if found.expires_ms is not None else []
        if found.expires_ms is None or abs(found.expires_ms - at) > EXPIRY_TOLERANCE_MS:
            return [("expiry", None, found.expires_ms, int(at))]
        return []

    def _expires(self, window_end: int) -> float:
        days = self.pipeline.table.retention_days
        return window_end + days * DAY_MS if days else float("inf")

    def _window_end(self, identity: Identity) -> int:
        if identity in self._finals:
            return int(self._final_row(identity)["window_end"])
        return self._open[identity][1].end

    def _final_row(self, identity: Identity) -> Row:
        part, row = self._finals[identity]
        return dict(zip(part.columns, row, strict=True))

    def _open_row(self, identity: Identity, offset: int) -> Row:
        part, window = self._open[identity]
        return part.row(identity[0], window, final=False, offset=offset)

    def _before_the_log(self, partition: int, identity: Identity) -> bool:
        """Return whether a row may depend on deleted records: its events, or the reading before them."""
        if partition not in self._now.whole_from:
            return False
        lacks_baseline = partition in self._parts and not self._parts[partition].has_baseline(*identity)
        return identity[1] < self._now.whole_from[partition] or lacks_baseline

    def _count(self, outcome: Outcome) -> None:
        self.outcomes[outcome] += 1

    def _differ(self, identity: Identity, kind: Kind, column: str | None, found: Any, wanted: Any) -> None:
        self.problems += 1
        if len(self.differences) < self._limit:
            key = tuple(zip(self.pipeline.key, identity[0], strict=True))
            table = self.pipeline.table.name
            self.differences.append(RowDifference(table, key, identity[1], kind, column, found, wanted))


def _has_cells(row: Mapping[str, Any], expected: Row) -> bool:
    return all(bits(value) == bits(row.get(name)) for name, value in expected.items())


def bits(value: Any) -> Any:
    """Return a value that equal cells share: a double's bits, the same for every NaN, and null for an empty list."""
    if isinstance(value, float):
        return "NaN" if value != value else struct.pack(">d", value)
    if isinstance(value, list | tuple):
        return [bits(item) for item in value] or None
    return value


WRITETIME = "writetime"
PAGE_ROWS = 2_000
KEYS_PAGE_ROWS = 10_000
# Each null of an old row can be a tombstone, and Cassandra aborts a page after 100,000.
PAGE_CELLS = 80_000
TIMEOUT_SECONDS = 60.0
# The contacted node returns only its own data. The driver has no name for this consistency level.
NODE_LOCAL = 11


class TableReader:
    """Reads a result table through a session, at a consistency level, from any node or from ``host`` alone."""

    def __init__(
        self, session: Any, keyspace: str, table: str, *, consistency: int | None = None, host: Any = None
    ) -> None:
        """Read the columns of the table.

        Raises:
            LookupError: there is no such table.
        """
        described = session.cluster.metadata.keyspaces[keyspace].tables[table]
        self._session = session
        self._consistency = consistency
        self._host = host
        self.partition_key = [column.name for column in described.partition_key]
        primary = {column.name for column in described.primary_key}
        # A collection that is not frozen has a timestamp per element, and an empty one none at all.
        regular = {name: c.cql_type for name, c in described.columns.items() if name not in primary}
        self._written = [name for name, kind in regular.items() if not kind.startswith(("list<", "set<", "map<"))]
        self._columns = list(described.columns)
        # A row is written as a whole, so any cell has its expiry; a null has no cell, and `final` is never null.
        ttl_column = "final" if "final" in self._written else self._written[0]
        times = [f'writetime("{name}")' for name in self._written]
        selected = ", ".join([f'"{name}"' for name in described.columns] + times + [f'ttl("{ttl_column}")'])
        where = " AND ".join(f'"{name}" = ?' for name in self.partition_key)
        self._all = f'SELECT {selected} FROM "{keyspace}"."{table}"'  # noqa: S608
        self._partition = f"{self._all} WHERE {where}"
        keys = ", ".join(f'"{name}"' for name in self.partition_key)
        self._keys = f'SELECT DISTINCT {keys} FROM "{keyspace}"."{table}"'  # noqa: S608
        self._prepared: Any = None

    def rows(self) -> Iterator[FoundRow]:
        """Yield every row."""
        return map(self._found, self._execute(self._all, None, PAGE_ROWS))

    def partitions(self) -> Iterator[Values]:
        """Yield every partition key: its columns in order, as the driver returns them."""
        return self._execute(self._keys, None, KEYS_PAGE_ROWS)

    def partition(self, key: Values) -> Iterator[FoundRow]:
        """Yield the rows of one partition."""
        return map(self._found, self._execute(self.prepared, key, PAGE_ROWS))

    @property
    def prepared(self) -> Any:
        """The driver's prepared statement that reads one partition."""
        if self._prepared is None:
            self._prepared = self._session.prepare(self._partition)
        return self._prepared

    def _execute(self, query: Any, parameters: Values | None, page: int) -> Iterator[Any]:
        from cassandra.query import SimpleStatement

        statement = SimpleStatement(query) if isinstance(query, str) else query.bind(parameters)
        statement.fetch_size = min(page, PAGE_CELLS // len(self._columns))
        if self._consistency is not None:
            statement.consistency_level = self._consistency
        yield from self._session.execute(statement, timeout=TIMEOUT_SECONDS, host=self._host)

    def _found(self, row: Any) -> FoundRow:
        cells = tuple(row)
        n, w = len(self._columns), len(self._written)
        columns = dict(zip(self._columns, map(plain, cells[:n]), strict=True))
        left = cells[n + w]
        expires = None if left is None else _now_ms() + left * 1_000
        return FoundRow(columns, dict(zip(self._written, cells[n : n + w], strict=True)), expires)


def as_table(pipeline: PlannedPipeline, rows: Iterable[Row]) -> dict[Values, Row]:
    """Return the content of a table after these rows are written in any order: by primary key, with ``writetime``."""
    table: dict[Values, Row] = {}
    for row in rows:
        stamped = row | {WRITETIME: row["generation"] << 44 | row["source_offset"]}
        before = table.get(identity(pipeline, row))
        if before is None or before[WRITETIME] <= stamped[WRITETIME]:
            table[identity(pipeline, row)] = stamped
    return table


def identity(pipeline: PlannedPipeline, row: Row) -> Values:
    """Return a row's primary key without the bucket, which follows from the start of the window."""
    table = pipeline.table
    return tuple(row[name] for name in (*table.partition_key, *table.clustering_columns()))


def plain(value: Any) -> Any:
    """Convert a value of the driver to the oracle's form: times become epoch ms."""
    if isinstance(value, datetime):
        return (value.replace(tzinfo=UTC) - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)
    return value


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
