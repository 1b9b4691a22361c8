"""The interface through which shared code sees the table of a view."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from fluvial.base.formats.columnar.records import I64, Column, EventColumns
from fluvial.stream_apps.declare.tables import Table


@dataclass(frozen=True, slots=True)
class TableSpec:
    """The table that the rows of a view need: the CQL type of each column, and the keys in order.

    ``note`` is a sentence that readers need in its comment. With ``owns_comment``, it is the whole comment,
    apart from ``hints``: a further sentence for readers, which can change while the table keeps its rows.
    """

    name: str
    columns: Mapping[str, str]
    partition_key: tuple[str, ...]
    clustering: tuple[tuple[str, str], ...]
    note: str = ""
    owns_comment: bool = False
    hints: str = ""

    @property
    def own_comment(self) -> str:
        """The comment of a table that ``owns_comment``."""
        return f"{self.note} {self.hints}".strip()


class ResultTable(ABC):
    """A declared table with its result topic. Readers have no declarations, and use `fluvial.base.query.QueryTable`.

    Attributes:
        table: its primary key, and after how many days its rows expire, rounded up.
        key: the columns by which rows are looked up.
        series_key: those that name a series in the catalogue.
        time: the column with the time of a row; empty if there is none.
        source_topics: the topics through which events reach it, those of producers first.
        routed_topics: those of them that a router reads, so that they can get more partitions.
        version_cql: the selectors for `read_version`.
        catalogued_ms: the times that the catalogue of series covers, if there are others that stand for null.
        indexed_bucket: the column of the time bucket, if the table has an index of buckets.
    """

    name: str
    result_topic: str
    table: Table
    key: tuple[str, ...]
    series_key: tuple[str, ...]
    time: str
    source_topics: list[str]
    routed_topics: tuple[str, ...] = ()
    version_cql: ClassVar[str]
    catalogued_ms: ClassVar[range | None] = None
    indexed_bucket: str | None = None

    @property
    @abstractmethod
    def spec(self) -> TableSpec:
        """Its layout in Cassandra."""

    @abstractmethod
    def read_version(self, selected: Sequence[int | None]) -> tuple[int, int]:
        """Return the generation and the source offset of a stored row."""

    @abstractmethod
    def read_primary_keys(self, events: EventColumns, rows: I64) -> Mapping[str, Sequence[Any]]:
        """Return the values of each column of the primary key, for some decoded records of the result topic."""

    @abstractmethod
    def read_expiries(self, fields: Mapping[str, Column]) -> I64 | None:
        """Return the epoch ms at which the rows of decoded records expire; None if the table keeps all rows."""

    def name_columns(self, fields: Mapping[str, Column]) -> Mapping[str, Column]:
        """Return the fields of the result topic under the names of their columns."""
        return fields

    def list_id_columns(self, field: str) -> list[str]:
        """Return the columns that have the unchanged values of a field of its events."""
        return [field]
