"""Which types the stored values of a column can get. Importing this loads neither DuckDB nor Arrow."""

from collections.abc import Iterator

from fluvial.formats.avro.sql_types import SqlType, parse_sql_type
from fluvial.stream_apps.views.declare.definitions import SqlTable
from fluvial.stream_apps.views.tables.history import TableHistory

TYPE_REMEDY = "the stored type or a wider one; for any other type, add a column with a new name"
_WIDER_TYPES = {"FLOAT": ("DOUBLE",), "JSON": ("VARCHAR",), "VARCHAR": ("BLOB",)}


def find_type_conflicts(table: SqlTable, history: TableHistory) -> Iterator[str]:
    """Yield a sentence for each column whose stored values cannot have the declared type."""
    stored_columns = {name for period in history.periods for name in period.columns}
    for column in table.columns:
        stored_type = history.types[column.name] if column.name in stored_columns else column.type
        if stored_type != column.type and not can_widen(parse_sql_type(stored_type), parse_sql_type(column.type)):
            yield f"column {table.name}.{column.name} is stored as {stored_type}, but declared as {column.type}"


def can_widen(stored: SqlType, declared: SqlType) -> bool:
    """Return whether a cast gives the values that decoding their records again would give."""
    if stored.members or declared.members:
        members = dict(declared.members)
        return stored.carrier == declared.carrier and all(
            name in members and can_widen(member, members[name]) for name, member in stored.members
        )
    if stored.labels:
        return declared.name == "VARCHAR" or set(stored.labels) <= set(declared.labels)
    if stored.bounds is None or stored.logical not in ("", "decimal"):
        return declared.name in (stored.name, *_WIDER_TYPES.get(stored.name, ()))
    if declared.bounds is None:
        return not stored.is_decimal and declared.name in ("FLOAT", "DOUBLE")
    has_same_unit = (stored.logical, stored.scale) == (declared.logical, declared.scale)
    return has_same_unit and declared.bounds[0] <= stored.bounds[0] and stored.bounds[1] <= declared.bounds[1]
