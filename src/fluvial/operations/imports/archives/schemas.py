"""Adapts the schemas of archived records, so that a table of any name can read them."""

import json
from typing import Any
from uuid import UUID

from fluvial.base.archive.reader import ArchiveError
from fluvial.base.formats.avro.change_fields import UNCHANGED
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.tables import TableRules
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.table_schemas import NAMESPACE


class ArchivedSchemas:
    """A `SchemaSource` that gives the schemas of the archived table the name of ``table``, because Avro compares names.

    Attributes:
        dropped_columns: the columns that the schemas read so far have, but the table lacks.
    """

    def __init__(self, registry: SchemaSource, archived_topic: str, table: SqlTable) -> None:
        self._registry = registry
        self._archived_topic = archived_topic
        self._table = table
        self.dropped_columns: set[str] = set()

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the schema of an id.

        Raises:
            ArchiveError: the table would take the changes in such records for something else.
        """
        schema = self._registry.by_id(schema_id)
        if not isinstance(schema, dict):
            return schema
        name = schema.get("name", "").rpartition(".")[2]
        # In another registry, the id may be that of an unrelated table. Its records must not be read as these.
        if not name or not self._archived_topic.endswith(name):
            return schema
        if (rules := TableRules.of(schema)) is not None:
            self._require_same_meaning(rules)
            column_names = {name for column in self._table.columns for name in column.names}
            self.dropped_columns |= rules.types.keys() - column_names
        return _rename_record(schema, name, self._table.name)

    def _require_same_meaning(self, rules: TableRules) -> None:
        table = self._table
        if UNCHANGED in rules.types:
            raise ArchiveError(
                f"{self._archived_topic} has the changes of an external table, which only that table can apply",
                hint="copy its rows with an INSERT that selects them",
            )
        primary_key = [table.new_names.get(name, name) for name in rules.primary_key]
        if primary_key and set(primary_key) != set(table.primary_key):
            raise ArchiveError(
                f"the records of {self._archived_topic} replace and delete rows by {', '.join(primary_key)}, "
                f"which is not the primary key of {table.name}",
                hint="import them into a table with that primary key, and INSERT its rows into this one",
            )
        if rules.deleted is not None and table.new_names.get(rules.deleted, rules.deleted) != table.deleted:
            raise ArchiveError(
                f"the records of {self._archived_topic} delete rows with the column {rules.deleted}",
                hint=f"give {table.name} that column, and the option deleted = '{rules.deleted}'",
            )


def _rename_record(schema: dict[str, Any], old_name: str, name: str) -> Any:
    """Return a schema whose record has another name. The names of its structs begin with that name, so they change too."""
    text = json.dumps({**schema, "name": name, "namespace": NAMESPACE})
    for ending in '."':
        text = text.replace(f'"{NAMESPACE}.{old_name}{ending}', f'"{NAMESPACE}.{name}{ending}')
    return json.loads(text)
