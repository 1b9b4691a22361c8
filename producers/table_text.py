"""Writes the ``CREATE TABLE`` of a suggested table."""

from collections.abc import Mapping
from functools import cache

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.stream_apps.declare.sql.definitions import SqlTable


def format_table(table: SqlTable) -> str:
    """Return the statement that declares a table. Of its source, it has the options that suggestions use."""
    parts = [
        f"{format_name(column.name)} {column.type.replace(TIMESTAMPTZ, 'TIMESTAMPTZ')}{'' if column.is_nullable else ' NOT NULL'}"
        for column in table.columns
    ]
    if table.primary_key:
        parts.append(f"PRIMARY KEY ({', '.join(map(format_name, table.primary_key))})")
    options: dict[str, str | Mapping[str, str] | None] = {
        "key": table.key,
        "time": table.time,
        "identity": ", ".join(table.identity_columns),
        "on_conflict": "ignore" if table.ignores_conflicts else None,
    }
    if (source := table.source) is not None:
        options |= {
            "external": source.topic,
            "format": source.format,
            "fields": source.fields,
            "where": {path: str(value) for path, value in source.where.items()},
            "explode": source.explode,
            "time_zone": source.time_zone,
            "time_unit": None if source.time_unit == "auto" else source.time_unit,
            "logical_types": source.logical_types,
        }
    settings = [f"{name} = {_format_value(value)}" for name, value in options.items() if value]
    with_clause = f" WITH {_format_list(settings)}" if settings else ""
    return f"CREATE TABLE {format_name(table.name)} {_format_list(parts)}{with_clause};\n"


def format_name(name: str) -> str:
    """Return a name, in quotes if it needs them."""
    return name if name.isidentifier() and name.lower() not in _keywords() else quote_name(name)


def _format_list(items: list[str]) -> str:
    return "(\n    " + ",\n    ".join(items) + "\n)"


def _format_value(value: str | Mapping[str, str]) -> str:
    if isinstance(value, str):
        return quote_text(value)
    return "{" + ", ".join(f"{quote_text(name)}: {quote_text(text)}" for name, text in value.items()) + "}"


@cache
def _keywords() -> frozenset[str]:
    with connect_duckdb() as database:
        rows = database.sql("SELECT keyword_name FROM duckdb_keywords() WHERE keyword_category <> 'unreserved'")
        return frozenset(name for (name,) in rows.fetchall())
