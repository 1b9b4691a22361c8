"""The tables that a client may read, as MySQL describes them: ``information_schema`` and SHOW CREATE TABLE."""

from collections.abc import Mapping
from typing import Any

import pyarrow as pa
from mysql_mimic.constants import INFO_SCHEMA

from fluvial.serving.api.mysql.columns import mysql_type

DATABASE = "fluvial"
_CHARACTER_SET, _COLLATION = "utf8mb4", "utf8mb4_bin"


def system_table_name(database: str, table: str) -> str:
    """Return the name in DuckDB of a table of one of MySQL's own databases."""
    return f"{database}.{table}".lower()


def system_tables(schemas: Mapping[str, pa.Schema]) -> dict[str, pa.Table]:
    """Return the tables of MySQL's own databases. Those of routines, indexes, users and so on are empty."""
    place = {"table_catalog": "def", "table_schema": DATABASE}
    rows: dict[str, list[dict[str, Any]]] = {
        "schemata": [
            {
                "catalog_name": "def",
                "schema_name": DATABASE,
                "default_character_set_name": _CHARACTER_SET,
                "default_collation_name": _COLLATION,
            }
        ],
        "tables": [
            place | {"table_name": name, "table_type": "BASE TABLE", "table_collation": _COLLATION, "table_comment": ""}
            for name in schemas
        ],
        "columns": [
            place | {"table_name": name, "ordinal_position": position} | _column(field)
            for name, schema in schemas.items()
            for position, field in enumerate(schema, 1)
        ],
    }
    return {
        system_table_name(database, table): pa.Table.from_pylist(
            rows.get(table, []),
            pa.schema({name: pa.int64() if kind == "INT" else pa.string() for name, kind in columns.items()}),
        )
        for database, tables in INFO_SCHEMA.items()
        for table, columns in tables.items()
    }


def create_table(name: str, schema: pa.Schema) -> str:
    """Return a table as DDL, in the layout that SQLAlchemy parses."""
    columns = ",\n".join(
        f"  `{field.name.replace('`', '``')}` {mysql_type(field.type).name} DEFAULT NULL" for field in schema
    )
    return f"CREATE TABLE `{name}` (\n{columns}\n) DEFAULT CHARSET={_CHARACTER_SET}"


def _column(field: pa.Field) -> dict[str, Any]:
    kind = mysql_type(field.type)
    column = {"column_name": field.name, "data_type": kind.base_name, "column_type": kind.name, "is_nullable": "YES"}
    blank = dict.fromkeys(("column_key", "extra", "column_comment", "generation_expression"), "")
    details: dict[str, dict[str, Any]] = {
        "varchar": {
            "character_maximum_length": kind.length // 4,
            "character_octet_length": kind.length,
            "character_set_name": _CHARACTER_SET,
            "collation_name": _COLLATION,
        },
        "datetime": {"datetime_precision": kind.decimals},
        "date": {},
        "decimal": {"numeric_precision": kind.precision, "numeric_scale": kind.decimals},
    }
    return column | blank | {"privileges": "select"} | details.get(kind.base_name, {"numeric_precision": kind.length})
