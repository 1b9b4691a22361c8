"""Which columns a partition of a table has stored, and since when. Importing this loads neither DuckDB nor Arrow.

A column that was not declared for a while reads as null in the rows of that time. That is only the truth if their records did
not have it, so each period lists the schemas with which its records were written.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Self


@dataclass(frozen=True, slots=True)
class Period:
    """Consecutive records of which the same columns are stored.

    Attributes:
        first_offset: that of its first event. It ends where the next period begins.
        first_ms: Kafka's timestamp of that event.
        schema_ids: the registry's ids of the records' schemas. None if they are unknown, as in a copy that 0.3 has stored.
    """

    first_offset: int
    first_ms: int
    columns: tuple[str, ...]
    schema_ids: tuple[int, ...] | None


@dataclass(frozen=True, slots=True)
class TableHistory:
    """``types`` has the SQL type of each column that was ever stored, also if it is no longer declared."""

    types: Mapping[str, str] = field(default_factory=dict)
    periods: tuple[Period, ...] = ()

    def with_records(self, offset: int, time_ms: int, columns: Iterable[str], schema_ids: Iterable[int]) -> Self:
        """Return the history after further records, of which the first has this offset and timestamp."""
        period = Period(offset, time_ms, tuple(sorted(columns)), tuple(sorted(schema_ids)))
        last = self.periods[-1] if self.periods else None
        if last is None or last.columns != period.columns or last.schema_ids is None:
            return replace(self, periods=(*self.periods, period))
        all_ids = tuple(sorted({*last.schema_ids, *(period.schema_ids or ())}))
        return replace(self, periods=(*self.periods[:-1], replace(last, schema_ids=all_ids)))

    def to_json(self) -> dict[str, Any]:
        """Return the stored form."""
        return asdict(self)

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """Return the history whose stored form this is."""
        return cls(stored["types"], tuple(map(_read_period, stored["periods"])))


def _read_period(stored: Mapping[str, Any]) -> Period:
    schema_ids = None if stored["schema_ids"] is None else tuple(stored["schema_ids"])
    return Period(stored["first_offset"], stored["first_ms"], tuple(stored["columns"]), schema_ids)
