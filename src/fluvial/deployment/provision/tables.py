"""Create the keyspace and the tables of views where they are missing, and compare existing ones.

`fluvial init` and `fluvial apply` use this. The table of a view is described by a `TableSpec`, whose ``note`` is the view's
layout in the table's comment. The tables that every deployment has come from the shipped ``.cql`` files, the "migrations". These
are applied once each, and their checksums are recorded. A keyspace may also have the records of files that no longer exist, which
are ignored.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from cassandra.metadata import protect_value
from cassandra.protocol import ConfigurationException

from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.avro.schema import SCHEMA_DIR
from fluvial.base.query.views.bucket_index import mark_complete
from fluvial.base.results.layout import ViewLayout
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.fencing import require_lease
from fluvial.deployment.provision import Finding, SettingDifference, compared_finding
from fluvial.deployment.provision.replication import choose_replicas, count_nodes, format_replication, read_replication
from fluvial.errors import FluvialError, ProvisioningError
from fluvial.settings import CassandraSettings
from fluvial.stream_apps.plan.results import TableSpec


class CqlSession(Protocol):
    """The used part of a driver's session, which has a keyspace."""

    def execute(self, query: Any, parameters: Any = None, timeout: float = ...) -> Any:
        """Run one statement."""
        ...


RECORD_TABLE = """
CREATE TABLE IF NOT EXISTS schema_migrations (
    scope text, name text, checksum text, applied_at timestamp, PRIMARY KEY (scope, name)
) WITH comment = 'Which CQL files fluvial init has applied.'
"""
DDL_SECONDS = 60.0
_MIGRATION_SCOPE = "fluvial"
_CREATION = re.compile(r"CREATE TABLE IF NOT EXISTS (\w+)")
_QUOTED = "'[^']*'|\"[^\"]*\""
# Comments count as whitespace.
_QUOTE_OR_SPACE = re.compile(rf"(?P<quoted>{_QUOTED})|(?:\s|--[^\n]*|//[^\n]*|/\*.*?\*/)+", re.DOTALL)
_STATEMENT = re.compile(rf"(?:{_QUOTED}|[^;])+")

# New in Cassandra 5.0. With these parameters, it works like the size-tiered strategy of older releases.
_UNIFIED = re.compile(r"'UnifiedCompactionStrategy'[^}]*")
_SIZE_TIERED = "'SizeTieredCompactionStrategy'"


@dataclass(frozen=True, slots=True)
class Migration:
    """One CQL file. Each of its statements creates a table if that is missing."""

    name: str
    text: str

    @property
    def checksum(self) -> str:
        """SHA-256 of its statements, without comments and whitespace outside of strings."""
        return hashlib.sha256("\n".join(statements(self.text)).encode()).hexdigest()


def list_migrations() -> tuple[Migration, ...]:
    """Return the shipped CQL files in the order of their names."""
    return tuple(Migration(path.name, path.read_text(encoding="utf-8")) for path in sorted(SCHEMA_DIR.glob("*.cql")))


def _list_tables(session: CqlSession, keyspace: str) -> set[str]:
    rows = session.execute(
        "SELECT table_name FROM system_schema.tables WHERE keyspace_name = %s", (keyspace,), timeout=DDL_SECONDS
    )
    return {row.table_name for row in rows}


def apply_migrations(session: CqlSession, keyspace: str, migrations: tuple[Migration, ...]) -> list[Finding]:
    """Create the missing tables of migrations, also if they were created before and then dropped.

    Raises:
        ProvisioningError: Cassandra rejects a statement.
    """
    existing = _list_tables(session, keyspace)
    if "schema_migrations" not in existing:  # even without an effect, the statement waits for all other schema changes
        session.execute(RECORD_TABLE, timeout=DDL_SECONDS)
    query = "SELECT name FROM schema_migrations WHERE scope = %s"
    recorded = {row.name for row in session.execute(query, (_MIGRATION_SCOPE,), timeout=DDL_SECONDS)}
    findings = []
    for migration in migrations:
        creations = {match[1]: text for text in statements(migration.text) if (match := _CREATION.match(text))}
        pending = [statement for table, statement in creations.items() if table not in existing]
        is_applied = migration.name in recorded and not pending
        if not is_applied:
            _apply_migration(session, migration, pending)
        findings.append(
            Finding("migration", f"{_MIGRATION_SCOPE}/{migration.name}", "verified" if is_applied else "created")
        )
    return findings


def change_schema(session: CqlSession, statement: str) -> None:
    """Run a statement that creates, alters or drops a table, with a compaction strategy that the server has."""
    require_lease()
    try:
        session.execute(statement, timeout=DDL_SECONDS)
    except ConfigurationException:
        # The release does not tell which strategies a compatible server has: Astra has only the unified one.
        if not _UNIFIED.search(statement):
            raise
        session.execute(_UNIFIED.sub(_SIZE_TIERED, statement), timeout=DDL_SECONDS)


def _apply_migration(session: CqlSession, migration: Migration, pending: Iterable[str]) -> None:
    for statement in pending:
        try:
            change_schema(session, statement)
        except FluvialError:
            raise
        except Exception as e:
            raise ProvisioningError(
                f"{migration.name}: {type(e).__name__}: {e}", hint="correct that, and run `fluvial init` again"
            ) from e
    session.execute(
        "INSERT INTO schema_migrations (scope, name, checksum, applied_at) VALUES (%s, %s, %s, toTimestamp(now()))",
        (_MIGRATION_SCOPE, migration.name, migration.checksum),
        timeout=DDL_SECONDS,
    )


def statements(text: str) -> tuple[str, ...]:
    """Split CQL into statements without comments; whitespace outside of quotes is normalised."""
    normalised = _QUOTE_OR_SPACE.sub(lambda match: match["quoted"] or " ", text)
    return tuple(filter(None, map(str.strip, _STATEMENT.findall(normalised))))


_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,47}")


def ensure_keyspace(session: CqlSession, cassandra: CassandraSettings) -> Finding:
    """Create the keyspace if it is missing; otherwise compare its replication."""
    name, datacenter = cassandra.keyspace, cassandra.local_datacenter
    existing = read_replication(session, name)
    if existing is None:
        if not _NAME.fullmatch(name):
            raise ProvisioningError(
                f"{name!r} is not a valid keyspace name", hint="use letters, digits and underscores"
            )
        # Neither names nor options can be bound; the name has been checked and the data centre is quoted.
        replicas = cassandra.replication_factor or choose_replicas(count_nodes(session)[datacenter])
        replication = format_replication({datacenter: replicas})
        session.execute(f"CREATE KEYSPACE IF NOT EXISTS {name} WITH replication = {replication}", timeout=DDL_SECONDS)
        return Finding("keyspace", name, "created")
    declared = {datacenter: str(cassandra.replication_factor or existing.get(datacenter, "at least 1"))}
    strategy = existing.pop("class", "").rsplit(".", 1)[-1]
    differences = []
    if strategy != "NetworkTopologyStrategy":
        hint = "ALTER KEYSPACE, then repair"
        differences.append(SettingDifference("replication class", strategy, "NetworkTopologyStrategy", hint))
    elif existing.get(datacenter) != declared[datacenter]:
        hint = (
            "ALTER KEYSPACE and repair, or set cassandra.local_datacenter and replication_factor to the existing values"
        )
        differences.append(SettingDifference("replication", _shown(existing), _shown(declared), hint))
    return compared_finding("keyspace", name, differences)


def create_statement(spec: TableSpec) -> str:
    """Return the CQL that creates a table."""
    columns = [f"{protect_name(name)} {kind}" for name, kind in spec.columns.items()]
    partition_key = ", ".join(map(protect_name, spec.partition_key))
    primary_key = ", ".join([f"({partition_key})", *(protect_name(name) for name, _ in spec.clustering)])
    order = ", ".join(f"{protect_name(name)} {direction.upper()}" for name, direction in spec.clustering)
    # Time-window compaction would group rows by their write timestamps, which are offsets. Without the override, the lowest
    # level has files as large as four flushed memtables, and every third small bulk load would rewrite such a file.
    compaction = "{'class': 'UnifiedCompactionStrategy', 'scaling_parameters': 'T4', 'flush_size_override': '1MiB'}"
    return (
        f"CREATE TABLE IF NOT EXISTS {protect_name(spec.name)} (\n    "
        + ",\n    ".join([*columns, f"PRIMARY KEY ({primary_key})"])
        + (f"\n) WITH CLUSTERING ORDER BY ({order})\n    AND " if order else "\n) WITH ")
        + f"compaction = {compaction}"
        + f"\n    AND comment = {protect_value(spec.own_comment)}"
    )


class TableDefinitions:
    """The tables of a keyspace, or ``only`` one, as Cassandra has them now. Any number takes two queries."""

    def __init__(self, session: CqlSession, keyspace: str, only: str | None = None) -> None:
        condition = "keyspace_name = %s AND table_name = %s" if only else "keyspace_name = %s"
        values = (keyspace, only) if only else (keyspace,)

        def select(columns: str, table: str) -> Any:
            query = f"SELECT table_name, {columns} FROM system_schema.{table} WHERE {condition}"  # noqa: S608 (no values)
            return session.execute(query, values, timeout=DDL_SECONDS)

        self._columns: dict[str, dict[str, Any]] = defaultdict(dict)
        for row in select("column_name, type, kind, position, clustering_order", "columns"):
            self._columns[row.table_name][row.column_name] = row
        self._options = {row.table_name: row for row in select("comment, compaction", "tables")}

    def find(self, table: str) -> TableSpec | None:
        """Return a table with its whole comment as the note; None if it is missing."""
        if table not in self._columns or table not in self._options:
            return None
        columns = self._columns[table]
        comment = self._options[table].comment
        ViewLayout.from_comment(comment)  # refuses the table of a newer release, which `apply` would alter or drop
        return TableSpec(
            table,
            {name: row.type for name, row in columns.items()},
            _ordered(columns, "partition_key"),
            tuple((name, columns[name].clustering_order) for name in _ordered(columns, "clustering")),
            comment,
        )

    def name_compaction(self, table: str) -> str:
        """Return the strategy of an existing table, without its package."""
        return str(dict(self._options[table].compaction).get("class", "")).rpartition(".")[-1]


def ensure_table(session: CqlSession, tables: TableDefinitions, spec: TableSpec) -> Finding:
    """Create a table from its declaration if it is missing. Otherwise compare it, and update the hints in its comment.

    Raises:
        ProvisioningError: Cassandra rejects the statement.
    """
    stored = tables.find(spec.name)
    if stored is None:
        finding = Finding("table", spec.name, "created")
        statement = create_statement(spec)
    else:
        finding = verify_table(tables, spec)
        if finding.state == "differs" or stored.note == spec.own_comment:
            return finding
        finding = Finding(
            "table", spec.name, "altered", notes=("its comment has the view's order, time and zone for readers",)
        )
        statement = f"ALTER TABLE {protect_name(spec.name)} WITH comment = {protect_value(spec.own_comment)}"
    try:
        change_schema(session, statement)
        if stored is None:
            begin_bucket_index(session, spec)
    except FluvialError:
        raise
    except Exception as e:
        raise ProvisioningError(
            f"table {spec.name}: {type(e).__name__}: {e}", hint="correct the declaration and run `fluvial init` again"
        ) from e
    return finding


def begin_bucket_index(session: Any, spec: TableSpec) -> None:
    """Mark a view's index of time buckets as complete, which it is while the view's newly created table is empty."""
    layout = ViewLayout.from_comment(spec.note)
    if layout is not None and layout.bucket:
        mark_complete(session, session.keyspace, spec.name)


def stored_table(session: CqlSession, keyspace: str, table: str) -> TableSpec | None:
    """Return a table as Cassandra has it, with its whole comment as the note; None if it is missing."""
    return TableDefinitions(session, keyspace, only=table).find(table)


def verify_table(tables: TableDefinitions, spec: TableSpec) -> Finding:
    """Compare a table with what the view's rows need."""
    stored = tables.find(spec.name)
    if stored is None:
        hint = "run `fluvial init` to create it"
        return compared_finding("table", spec.name, [SettingDifference("table", "missing", _shown(spec.columns), hint)])
    differences = [
        SettingDifference(f"column {name}", stored.columns.get(name, "missing"), declared, APPLY_HINT)
        for name, declared in spec.columns.items()
        if stored.columns.get(name) != declared
    ]
    if stored.partition_key != spec.partition_key:
        keys = ", ".join(stored.partition_key), ", ".join(spec.partition_key)
        differences.append(SettingDifference("partition key", *keys, APPLY_HINT))
    if stored.clustering != spec.clustering:
        orders = _order(stored.clustering), _order(spec.clustering)
        differences.append(SettingDifference("clustering", *orders, APPLY_HINT))
    differences += _check_compaction(tables.name_compaction(spec.name))
    if spec.note not in stored.note:
        differences.append(SettingDifference("comment", stored.note, spec.note, APPLY_HINT))
    return compared_finding("table", spec.name, differences)


def _check_compaction(strategy: str) -> list[SettingDifference]:
    if strategy != "TimeWindowCompactionStrategy":
        return []
    hint = "it groups rows by write timestamps, which are offsets here: ALTER TABLE … WITH compaction"
    return [SettingDifference("compaction", strategy, "UnifiedCompactionStrategy or size-tiered", hint)]


def _ordered(actual: Mapping[str, Any], kind: str) -> tuple[str, ...]:
    return tuple(row.column_name for row in sorted(actual.values(), key=lambda r: int(r.position)) if row.kind == kind)


def _order(clustering: tuple[tuple[str, str], ...]) -> str:
    return ", ".join(f"{name} {order}" for name, order in clustering)


def _shown(settings: Mapping[str, str]) -> str:
    return ", ".join(f"{k}: {v}" for k, v in settings.items())
