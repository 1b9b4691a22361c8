"""Alters the Cassandra table and the registry subject of a view whose declaration has changed, for `fluvial apply`.

A row's write timestamp in Cassandra is its version, so dropped columns need care: Cassandra hides all cells that are older than
the drop. The ``note`` of a `TableSpec` is the table's comment, which has the view's layout.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from cassandra.metadata import protect_value

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.cassandra.names import protect_name
from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.row_versions import last_version
from fluvial.base.results.layout import ViewLayout
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.table_grants import read_pending_grants, record_grants, restore_grants
from fluvial.deployment.provision.tables import (
    CqlSession,
    begin_bucket_index,
    change_schema,
    create_statement,
    stored_table,
)
from fluvial.errors import ProvisioningError, SchemaError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.results import TableSpec


@dataclass(frozen=True, slots=True)
class TableChange:
    """What a table needs to match its declaration.

    Attributes:
        is_missing: there is no such table.
        added: the CQL type of each new column.
        dropped: the columns that the view no longer has.
        replaced_because: if not empty, Cassandra cannot alter the table, so it must be dropped and created again.
    """

    is_missing: bool = False
    added: Mapping[str, str] = field(default_factory=dict)
    dropped: tuple[str, ...] = ()
    replaced_because: str = ""

    @property
    def alters(self) -> bool:
        """Whether an existing table has to change."""
        return bool(self.added or self.dropped or self.replaced_because)

    def keeps_column(self, name: str) -> bool:
        """Return whether the present rows stay, with their values of a declared column."""
        return name not in self.added and not self.is_missing and not self.replaced_because


def compare_table(
    session: CqlSession, keyspace: str, stored: TableSpec | None, spec: TableSpec, generation: int
) -> TableChange:
    """Return how the ``stored`` table must change to match ``spec``, for rows of ``generation`` or higher. Blocking."""
    if stored is None:
        return TableChange(is_missing=True)
    if (stored.partition_key, stored.clustering) != (spec.partition_key, spec.clustering):
        return TableChange(replaced_because=f"its primary key changes from {_key(stored)} to {_key(spec)}")
    added = {name: kind for name, kind in spec.columns.items() if name not in stored.columns}
    types = dict(stored.columns)
    query = "SELECT column_name, type, toUnixTimestamp(dropped_time) AS ms FROM system_schema.dropped_columns"
    query += " WHERE keyspace_name = %s AND table_name = %s"
    for row in session.execute(query, (keyspace, spec.name)) if added else ():
        if row.column_name in added:
            types[row.column_name] = row.type
            # Cassandra hides all cells with a write timestamp before the drop, and fluvial's write timestamps are not times.
            if row.ms * 1000 > last_version(generation):
                return TableChange(
                    replaced_because=f"column {row.column_name} was dropped by hand and would stay empty"
                )
    for name, kind in spec.columns.items():
        if types.get(name, kind) != kind:
            return TableChange(replaced_because=f"column {name} changes from {types[name]} to {kind}")
    return TableChange(added=added, dropped=tuple(name for name in stored.columns if name not in spec.columns))


def alter_table(settings: Settings, session: CqlSession, spec: TableSpec, generation: int) -> None:
    """Make a table of the session's keyspace match its declaration, before rows of ``generation`` are written. Blocking.

    A table that has to be replaced keeps its grants.

    Raises:
        ProvisioningError: the table is not a view's, or Cassandra rejects a statement.
    """
    keyspace = settings.cassandra.keyspace
    stored = stored_table(session, keyspace, spec.name)
    if stored is not None and ViewLayout.from_comment(stored.note) is None:
        raise ProvisioningError(
            f"Cassandra table {keyspace}.{spec.name} is not the table of a view", hint="drop it, or rename the view"
        )
    change = compare_table(session, keyspace, stored, spec, generation)
    table = protect_name(spec.name)
    statements = [f"DROP TABLE {table}"] if change.replaced_because else []
    creation = create_statement(spec)
    statements += [creation] if change.replaced_because or change.is_missing else []
    statements += [f"ALTER TABLE {table} ADD {protect_name(name)} {kind}" for name, kind in change.added.items()]
    # Readers select the columns that the comment lists, so all of these must exist at any moment.
    if stored is not None and not change.replaced_because and spec.note not in stored.note:
        comment = protect_value(spec.own_comment)
        statements.append(f"ALTER TABLE {table} WITH comment = {comment}")
    # With the default, the current time, a column that is added again later would hide all its new cells.
    before_generation = last_version(generation - 1)
    statements += [
        f"ALTER TABLE {table} DROP {protect_name(name)} USING TIMESTAMP {before_generation}" for name in change.dropped
    ]
    if change.replaced_because:
        record_grants(settings, session, spec.name)
    for statement in statements:
        try:
            change_schema(session, statement)
            if statement == creation:
                begin_bucket_index(session, spec)
        except DRIVER_ERRORS as e:
            raise ProvisioningError(
                f"table {spec.name}: {type(e).__name__}: {e}", hint="correct that, and run `fluvial apply` again"
            ) from None
        if change.replaced_because:
            failpoints.hit("apply.amid-replaced-table")
    if change.replaced_because:
        restore_grants(settings, session, read_pending_grants(settings))


def replace_schema(registry: Registry, subject: str, schema: Mapping[str, Any]) -> None:
    """Register the schema of a topic that only fluvial writes, even if older records cannot be read with it. Blocking.

    Raises:
        RegistryUnavailableError: the registry does not answer.
    """
    try:
        registry.register(subject, schema)
    except SchemaError:
        registry.set_compatibility(subject, "NONE")
        registry.register(subject, schema)
    registry.set_compatibility(subject)


def _key(table: TableSpec) -> str:
    clustering = (f"{name} DESC" if direction == "desc" else name for name, direction in table.clustering)
    parts = [f"({', '.join(table.partition_key)})", *clustering]
    return f"({', '.join(parts)})"
