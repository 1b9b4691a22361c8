"""The interface between SQL statements and the tables that they read.

Each table is a `Source`. For a statement's `Demand`, the source returns a `TableScan`, which estimates and yields the rows.
`WholeTable` is the source of small tables that are loaded at once.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from types import MappingProxyType

import pyarrow as pa

from fluvial.serving.sql.demands import Demand

BATCH_ROWS = 20_000

# Reports that a share of a scan is done. It raises an error if the statement must stop, so it is called often.
Advance = Callable[[float], None]


@dataclass(frozen=True, slots=True)
class Permissions:
    """What the caller of a statement may read.

    Attributes:
        may_read: whether the caller may read a table. With a prefix, only those whose key begins with an id, and alerts.
            For a stored table, it gets ``raw:`` and the name.
        prefix: the beginning of the ids of all readable rows.
        may_read_alert: whether the caller may read the alerts of a view on a key, which is in its text form.
    """

    may_read: Callable[[str], bool] = lambda _: True
    prefix: str = ""
    may_read_alert: Callable[[str, str], bool] = lambda _view, _key: True


class TableScan(ABC):
    """The planned reading of a table.

    Attributes:
        most_rows: an upper bound of its rows, which is known without reading any.
        is_estimated: whether its size is known beforehand. Otherwise its rows count against the limit as they are read.
        warnings: what the caller must know about the rows.
        order_by: the items of an ``ORDER BY`` that sorts the rows before the statement sees them. It only applies if the source
            has ``sql_types``.
    """

    most_rows: float = 0
    is_estimated = True
    warnings: tuple[str, ...] = ()
    order_by = ""

    def estimate_rows(self) -> float:
        """Return about how many rows are read. It may read a sample."""
        return self.most_rows

    @abstractmethod
    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        """Yield the rows, with at least the demanded columns. It is called again for each use of the table."""


class Source(ABC):
    """A table of SQL.

    Attributes:
        schema: its columns.
        key, time: the columns on which conditions reduce what is read.
        zone: the default time zone of statements that use its times, if it declares one.
        view: a SELECT that turns the scanned rows, written as ``{rows}``, into the table's rows; None if they are the same.
        sql_types: the types of columns that are declared in SQL. Arrow does not have all of them.
        internal: further columns of the rows that are read, which only ``view`` sees.
    """

    schema: pa.Schema
    key: tuple[str, ...] = ()
    time: str | None = None
    zone: str | None = None
    view: str | None = None
    sql_types: Mapping[str, str] = MappingProxyType({})
    internal: tuple[pa.Field, ...] = ()

    def keep_files(self) -> AbstractContextManager[None]:
        """Return a context in which the files of its scans are not removed."""
        return nullcontext()

    @abstractmethod
    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Plan the reading of at least the demanded rows, and of none that the caller may not read.

        Raises:
            QueryError: a server does not answer, or the demand is not possible.
        """


class WholeTable(Source):
    """A small table that a function returns at once."""

    def __init__(self, schema: pa.Schema, load: Callable[[], pa.Table]) -> None:
        self.schema = schema
        self._load = load

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Load the table."""
        return _LoadedScan(self._load().select(self.schema.names).cast(self.schema))


class _LoadedScan(TableScan):
    def __init__(self, rows: pa.Table) -> None:
        self._rows = rows
        self.most_rows = len(rows)

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        yield from self._rows.to_batches(BATCH_ROWS)
        advance(1)
