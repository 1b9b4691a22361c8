"""What a stored table lacks: whole records, and the older values of columns. Importing this loads neither DuckDB nor Arrow.

It follows from the table's history, whose periods say which columns were stored and which schemas the records had at each time.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.sql_types import SQL_DEFAULT
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.errors import SchemaError
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.tables.history import Period, TableHistory

REPAIR_HINT = (
    "Once the records of an accepted gap are published again, `fluvial apply --rebuild table:NAME` declares it repaired"
)


@dataclass(frozen=True, slots=True)
class TableLacks:
    """What all partitions of a table lack together.

    Attributes:
        missing_records: an upper bound for the number of records that were never stored.
        complete_after: for each incomplete column, the time after which it is complete: the `Period.newest_ms` of the rows that
            lack it. None means that it is complete after the upgrade that merged the views' private copies into the table.
    """

    table: str
    missing_records: int = 0
    complete_after: Mapping[str, int | None] = field(default_factory=dict)

    def describe(self, columns: Collection[str] | None = None) -> list[str]:
        """Return what a reader of some columns, or of all, lacks. Each text continues the words "it lacks"."""
        lacks = []
        if self.missing_records:
            records = f"up to {self.missing_records:,} records of {self.table}"
            lacks.append(f"{records} that Kafka has deleted before they were stored")
        for column, time_ms in self.complete_after.items():
            if columns is None or column in columns:
                moment = "the upgrade from 0.3" if time_ms is None else iso_from_ms(time_ms)
                lacks.append(f"older values of {self.table}.{column}, which is complete after {moment}")
        return lacks


def find_lacks(
    table: SqlTable, reader_schema: Mapping[str, Any], histories: Iterable[TableHistory], schemas: SchemaSource
) -> TableLacks:
    """Return what a table lacks, given the histories of its partitions. ``schemas`` is only asked about unstored columns.

    Raises:
        RegistryUnavailableError: the schema registry does not answer.
    """
    histories = list(histories)
    fields = {one["name"]: one for one in reader_schema["fields"]}
    complete_after = {}
    for column in table.columns:
        ends = [
            _find_end(history.periods[number:])
            for history in histories
            for number, period in enumerate(history.periods)
            if column.name not in period.columns
            and (column.is_arrival_time or not _was_null(fields[column.name], period, schemas))
        ]
        if ends:
            complete_after[column.name] = None if None in ends else max(end or 0 for end in ends)
    return TableLacks(table.name, sum(history.missing_records for history in histories), complete_after)


def _find_end(periods: Sequence[Period]) -> int | None:
    """Return the time at which the first of some periods ends."""
    times = [periods[0].newest_ms, *(period.first_ms for period in periods[1:])]
    return next((time for time in times if time is not None), None)


def _was_null(reader_field: Mapping[str, Any], period: Period, schemas: SchemaSource) -> bool:
    """Return whether decoding the records of a period again would give null in a field."""
    has_default = reader_field.get("default") is not None or SQL_DEFAULT in reader_field
    return not has_default and was_absent([reader_field["name"], *reader_field.get("aliases", ())], period, schemas)


def was_absent(names: Iterable[str], period: Period, schemas: SchemaSource) -> bool:
    """Return whether it is known that no record of a period has a field with any of these names."""
    if period.schema_ids is None:
        return False
    try:
        written_names = {one["name"] for schema_id in period.schema_ids for one in schemas.by_id(schema_id)["fields"]}
    except SchemaError:  # it was deleted from the registry
        return False
    return written_names.isdisjoint(names)
