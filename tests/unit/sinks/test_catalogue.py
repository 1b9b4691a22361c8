"""The catalogue of series: what is written, how often, and that the order of writes does not matter."""

import asyncio
import random
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.columnar.records import RowError
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.query.plan import parse_key
from fluvial.sinks import series_catalogue as catalogue_module
from fluvial.sinks.rows import InsertPlan, RowBatches
from fluvial.sinks.series_catalogue import SeriesCatalogue
from support.sink_rows import read_batches

COLUMNS = (("a", "text"), ("b", "text"), ("day", "date"), ("at", "timestamp"))
PLAN = InsertPlan("ks", "t", b"q", COLUMNS, ("a", "b", "day"), ("at",), False)
# Key, and the hour of a window.
SeenSeries = tuple[tuple[str, str], int]


class Session:
    """Prepares statements; their id is the name of the column."""

    def prepare(self, cql: str) -> Any:
        name = b"first_seen" if "first_seen" in cql else b"last_seen"
        return type("Prepared", (), {"query_id": name})()


class Cassandra:
    """A writer that keeps the cells with the greater write timestamp."""

    paused = False

    def __init__(self) -> None:
        self.cells: dict[tuple[str, str, str], tuple[int, int]] = {}
        self.rows = 0
        self.rejects: frozenset[str] = frozenset()

    async def try_write(self, batches: RowBatches) -> list[RowError]:
        time = batches.plan.query_id.decode()
        rejected: list[RowError] = []
        sources = iter(batches.source.tolist())
        for batch in read_batches(batches):
            for table, shard, series, value, written in batch:
                assert None not in (table, shard, series, value, written)
                cell = int.from_bytes(written, "big", signed=True), int.from_bytes(value, "big", signed=True)
                place, source = (table.decode(), series.decode(), time), next(sources)
                if series.decode() in self.rejects:
                    rejected.append(RowError(source, "write", "InvalidRequest", "the timestamp is too far ahead"))
                    continue
                self.cells[place] = max(self.cells.get(place, cell), cell)
                self.rows += 1
        return rejected


def add_rows(catalogue: SeriesCatalogue, seen: list[SeenSeries]) -> None:
    columns = {
        "a": spans_from_strings([k[0] for k, _ in seen]),
        "b": spans_from_strings([k[1] for k, _ in seen]),
        "at": longs([h * HOUR_MS + 5 for _, h in seen]),
    }
    new = catalogue.find_new(PLAN, "at", columns, np.arange(len(seen)), ("a", "b"))
    if new is not None:
        asyncio.run(catalogue.write(new))


def of(cassandra: Cassandra) -> SeriesCatalogue:
    return SeriesCatalogue(Session(), "ks", cassandra, None)  # type: ignore[arg-type]


seen_strategy = st.lists(
    st.tuples(st.tuples(st.sampled_from(["x", "y,z", "50%", "ü"]), st.sampled_from(["", "m"])), st.integers(-3, 40)),
    min_size=1,
    max_size=30,
)


@given(seen_strategy, st.integers(0, 2**32))
def test_first_and_last_hours_do_not_depend_on_order_batches_or_crashes(seen: list[SeenSeries], seed: int) -> None:
    rng, cassandra = random.Random(seed), Cassandra()
    rows = seen * 2
    rng.shuffle(rows)
    catalogue = of(cassandra)
    while rows:
        n = rng.randint(1, len(rows))
        add_rows(catalogue, rows[:n])
        rows = rows[n:]
        if rng.random() < 0.3:
            catalogue = of(cassandra)
    for key, hours in {k: [h for other, h in seen if other == k] for k, _ in seen}.items():
        [text] = {s for _, s, _ in cassandra.cells if parse_key(s) == key}
        assert cassandra.cells["t", text, "first_seen"][1] == min(hours) * HOUR_MS
        assert cassandra.cells["t", text, "last_seen"][1] == max(hours) * HOUR_MS


def test_series_is_written_once_per_hour() -> None:
    cassandra = Cassandra()
    catalogue = of(cassandra)
    for hour in (5, 5, 5, 6, 6, 5):
        add_rows(catalogue, [(("a", "b"), hour)] * 3)
    # First both times, then only the last one.
    assert cassandra.rows == 3


def test_rejected_series_are_logged_and_written_again_with_their_next_hour(caplog: pytest.LogCaptureFixture) -> None:
    cassandra = Cassandra()
    catalogue = of(cassandra)
    cassandra.rejects = frozenset({"a,"})
    add_rows(catalogue, [(("x", ""), 5), (("a", ""), 5), (("b", ""), 5)])
    [warning] = caplog.messages
    assert warning.startswith("Cassandra rejects rows of 1 series for the catalogue")
    assert warning.endswith("the timestamp is too far ahead")
    assert {s for _, s, _ in cassandra.cells} == {"x,", "b,"}
    cassandra.rejects = frozenset()
    add_rows(catalogue, [(("a", ""), 5)])
    assert ("t", "a,", "first_seen") not in cassandra.cells
    add_rows(catalogue, [(("a", ""), 6), (("b", ""), 6)])
    hours = {(s, time): cell[1] // HOUR_MS for (_, s, time), cell in cassandra.cells.items()}
    assert [hours[s, time] for s in ("a,", "b,") for time in ("first_seen", "last_seen")] == [5, 6, 5, 6]
    rows = cassandra.rows
    add_rows(catalogue, [(("a", ""), 7)])
    assert cassandra.rows == rows + 1


def test_rejected_keys_are_not_counted_as_written() -> None:
    cassandra = Cassandra()
    cassandra.rejects = frozenset({"b"})
    hours = np.array([5, 6, 7]) * HOUR_MS
    assert asyncio.run(of(cassandra).write_all("t", [["a"], ["b"], ["c"]], hours, hours)) == 1


def test_unacknowledged_series_are_written_again() -> None:
    cassandra = Cassandra()
    catalogue = of(cassandra)
    columns = {"a": spans_from_strings(["x"]), "b": spans_from_strings(["y"]), "at": longs([0])}
    assert catalogue.find_new(PLAN, "at", columns, np.arange(1), ("a", "b")) is not None
    assert catalogue.find_new(PLAN, "at", columns, np.arange(1), ("a", "b")) is not None


def test_full_cache_evicts_only_the_series_with_the_oldest_rows(monkeypatch: Any) -> None:
    monkeypatch.setattr(catalogue_module, "MAX_REMEMBERED", 30)
    monkeypatch.setattr(catalogue_module, "MAX_RECENT", 4)
    cassandra = Cassandra()
    catalogue = of(cassandra)
    series = [((str(hour), ""), hour) for hour in range(42)]
    for one in series:
        add_rows(catalogue, [one])
    add_rows(catalogue, series[-27:])
    assert cassandra.rows == 2 * 42
    add_rows(catalogue, series[:1])
    assert cassandra.rows == 2 * 43
