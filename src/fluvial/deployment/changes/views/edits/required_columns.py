"""Makes columns NOT NULL while workers run, without a rebuild. Importing this does not load DuckDB.

First the deployment record, which all workers read, names the columns, so that all workers refuse nulls there, whatever their own
declarations say. Then `fluvial apply` checks the rows again. It registers the schema last, so after a failure the next plan still
finds the edit.
"""

from collections.abc import Mapping
from typing import Any

from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.stream_apps.declare.sql.definitions import SqlTable


def add_required_columns(schema: Mapping[str, Any], deployment: DeploymentRecord) -> Mapping[str, Any]:
    """Return the Avro schema with which a worker decodes a table: ``schema``, with the recorded columns added as NOT NULL."""
    if SQL_TABLE not in schema or schema["name"] not in deployment.required_columns:
        return schema
    rules = schema[SQL_TABLE]
    required_names = {*rules["not_null"], *deployment.required_columns[schema["name"]]}
    not_null = [field["name"] for field in schema["fields"] if field["name"] in required_names]
    return {**schema, SQL_TABLE: {**rules, "not_null": not_null}}


def list_missing_columns(table: SqlTable, deployment: DeploymentRecord) -> list[str]:
    """Return the recorded NOT NULL columns that a declaration lacks. A worker with that declaration would store them as null."""
    declared_names = {name for column in table.columns for name in column.names}
    return [name for name in deployment.required_columns.get(table.name, ()) if name not in declared_names]
