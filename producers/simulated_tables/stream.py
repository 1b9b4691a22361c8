"""Simulates several declared tables as one stream of events, and decides which table sends when.

The stream itself only has the numbers of events, in blocks, which the simulation may delay and duplicate. A number determines a
table and a round. In each round, every table can send one row, and rows of the same round have matching keys.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import numpy as np

from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.records import Column
from fluvial.producers.simulated_tables.domains import find_domains
from fluvial.producers.simulated_tables.rows import Population, Row, SimulatedRows
from fluvial.producers.simulation import BLOCK_EVENTS, READING_INTERVAL_SECONDS
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog

# Once it has all its rows, a table like a list of devices only changes in one of so many rounds.
ROUNDS_PER_CHANGE = 10
_NUMBER = "number"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class NumberedEvents:
    """An `EventStream` that only numbers its events. `SimulatedTables` makes their rows when they are due."""

    seed: int
    keys: int
    start_ms: int
    rate: float | None = None

    @property
    def per_second(self) -> float:
        """Events per second of event time. Without a rate, there is one for each key in `READING_INTERVAL_SECONDS`."""
        return self.rate or self.keys / READING_INTERVAL_SECONDS

    def block(self, number: int) -> Mapping[str, Column]:
        """Return the numbers of a block's events."""
        return {_NUMBER: longs(number * BLOCK_EVENTS + np.arange(BLOCK_EVENTS))}


class SimulatedTables:
    """The rows of some tables. In the first rounds, all tables send one row for each key, so that joins match at once."""

    def __init__(self, catalog: Catalog, tables: Sequence[SqlTable], events: NumberedEvents) -> None:
        """Prepare the tables.

        Raises:
            SimulationError: no guess passes the checks of a table.
        """
        self._events = events
        selects = {view.select: None for planned in catalog.views for view in (*planned.upstream, planned.declared)}
        population = Population(events.seed, events.keys, self._compute_time(0), find_domains(catalog.tables, selects))
        # Changing tables come first, because events refer to their rows.
        ordered = sorted(tables, key=lambda table: not table.primary_key)
        self._tables = [SimulatedRows(table, catalog.schema_of(table.topic), population) for table in ordered]
        # After the first rounds, this sequence of rounds and tables repeats.
        self._cycle = [
            (round_, rows)
            for round_ in range(ROUNDS_PER_CHANGE)
            for rows in self._tables
            if round_ == 0 or not rows.has_few_rows
        ]

    def make_rows(self, events: Mapping[str, Column]) -> Iterator[tuple[SqlTable, list[Row]]]:
        """Yield the rows of some `NumberedEvents`, by table."""
        places = [(number, *self._locate(number)) for number in values_of(events, _NUMBER).tolist()]
        for rows in self._tables:
            rounds = [round_ for _, round_, sender in places if sender is rows]
            times = [self._compute_time(number) for number, _, sender in places if sender is rows]
            if rounds:
                yield rows.table, rows.make_rows(rounds, times)

    def find_marked_column(self, table: SqlTable) -> str | None:
        """Return a key column by whose prefix the simulated rows of a table can be told from real ones, if there is one."""
        return next(rows.marked_column for rows in self._tables if rows.table is table)

    def make_first_rows(self) -> Iterator[tuple[SqlTable, Row]]:
        """Yield one row for each table. They have the same keys."""
        for rows in self._tables:
            [row] = rows.make_rows([0], [self._compute_time(0)])
            yield rows.table, row

    def _locate(self, number: int) -> tuple[int, SimulatedRows]:
        """Return the round and the table of an event."""
        first_events = self._events.keys * len(self._tables)
        if number < first_events:
            round_, place = divmod(number, len(self._tables))
            return round_, self._tables[place]
        cycles, place = divmod(number - first_events, len(self._cycle))
        round_, rows = self._cycle[place]
        return self._events.keys + cycles * ROUNDS_PER_CHANGE + round_, rows

    def _compute_time(self, number: int) -> datetime:
        return _EPOCH + timedelta(milliseconds=self._events.start_ms, seconds=number / self._events.per_second)
