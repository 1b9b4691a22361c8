"""What the benchmark of an application needs to know about its input."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import pyarrow as pa

# The key of the rows by which delays are measured.
PROBE = "probe"
RowsByTable = Mapping[str, pa.Table]


@dataclass(frozen=True, slots=True)
class History:
    """So many events precede a time, in seconds since 1970. Live traffic continues them."""

    events: int
    end_seconds: int


class ApplicationInput(Protocol):
    """Generates the rows of all tables.

    Attributes:
        declarations: the SQL file.
        event_table: has one row for each event, and gets the probes.
        counters: by view, the column that counts the probes, in the one row with the key `PROBE`.
        compression: that of the input as Parquet.
    """

    declarations: Path
    event_table: str
    counters: Mapping[str, str]
    compression: str

    def list_initial_rows(self) -> RowsByTable:
        """Return the rows that precede all events."""

    def draw_events(self, numbers: range, history: History) -> RowsByTable:
        """Return some events, and the rows that other tables get meanwhile."""

    def list_probe_matches(self, history: History) -> RowsByTable:
        """Return the rows that probes are joined with."""

    def draw_probes(self, counts: range, history: History) -> pa.Table:
        """Return the events that raise the counters to some values."""
