"""Which types the stored values of a column can get. Importing this loads neither DuckDB nor Arrow.

A table checks this when it restores rows under an edited declaration, and `fluvial apply` when it plans such an edit.
"""

from collections.abc import Iterator

from fluvial.base.formats.avro.sql_types import SqlType, parse_sql_type
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.tables.history import TableHistory

# A FLOAT has all integers up to this one.
_MAX_EXACT_FLOAT = 2**24
_WIDER_TYPES = {"FLOAT": ("DOUBLE",), "JSON": ("VARCHAR",), "VARCHAR": ("BLOB",)}


def find_type_conflicts(table: SqlTable, history: TableHistory) -> Iterator[str]:
    """Yield a sentence for each column whose stored values need `fluvial apply` to get the declared type or name."""
    stored_columns = {name for period in history.periods for name in period.columns}
    for column in table.columns:
        stored_type = history.types[column.name] if column.name in stored_columns else column.type
        if stored_type != column.type and not can_widen(parse_sql_type(stored_type), parse_sql_type(column.type)):
            yield f"column {table.name}.{column.name} is stored as {stored_type}, but declared as {column.type}"
        for old_name in sorted(stored_columns.intersection(column.old_names)):
            yield f"column {table.name}.{column.name} is stored under its old name {old_name}"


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
        wider_types = ("FLOAT", "DOUBLE") if stored.bounds[1] <= _MAX_EXACT_FLOAT else ("DOUBLE",)
        return not stored.is_decimal and declared.name in wider_types
    has_same_unit = (stored.logical, stored.scale) == (declared.logical, declared.scale)
    return has_same_unit and declared.bounds[0] <= stored.bounds[0] and stored.bounds[1] <= declared.bounds[1]


def keeps_all_values(stored: str, declared: str) -> bool:
    """Return whether a change of a type is sure to alter no value. A widening to DOUBLE rounds integers beyond 2⁵³."""
    may_round = "BIGINT" in stored and "DOUBLE" in declared
    return stored == declared or (can_widen(parse_sql_type(stored), parse_sql_type(declared)) and not may_round)
