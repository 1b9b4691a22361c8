"""The subjects of SQL tables. The latest version tells producers what to write, and `fluvial plan` what is deployed.

All functions block, and raise a `RegistryUnavailableError` if the registry does not answer.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from fluvial.base.formats.avro.sql_types import IGNORES_UNKNOWN_FIELDS, SQL_TABLE, TAKES_TIME_OF_RECEIPT
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.transport.registry import Registry
from fluvial.stream_apps.views.tables.widening import keeps_all_values

# An attribute that only makes a schema differ from its earlier version. Some registries ignore a different ``doc``.
_REPEATED_AFTER = "repeatedAfterVersion"


def read_table_schemas(registry: Registry, subject: str) -> Iterator[Mapping[str, Any]]:
    """Yield the versions that follow from declarations, the newest first. Producers may have registered others."""
    return (schema for _, schema in registry.read_versions(subject) if isinstance(schema, dict) and SQL_TABLE in schema)


def is_latest(registry: Registry, subject: str, schema: Mapping[str, Any]) -> bool:
    """Return whether the schema of a table is registered, and no other declaration has been since."""
    schema_id = registry.registered_id(subject, schema)
    if schema_id is None:
        return False
    registered = registry.by_id(schema_id)  # a registry may return a schema in another form
    latest = next(read_table_schemas(registry, subject), registered)
    has_same_options = all(
        latest.get(name) == registered.get(name) for name in (IGNORES_UNKNOWN_FIELDS, TAKES_TIME_OF_RECEIPT)
    )
    return has_same_options and TableRules.of(latest) == TableRules.of(registered)


def register_as_latest(registry: Registry, subject: str, schema: Mapping[str, Any]) -> None:
    """Register the schema of a table, also if an edit is undone. Raises a `SchemaError` if it is incompatible."""
    if registry.registered_id(subject, schema) is None:
        registry.register(subject, schema)
    elif not is_latest(registry, subject, schema):
        # A registry makes no new version of a schema that it knows, and old records still need the old version.
        version, _ = next(registry.read_versions(subject))
        registry.register(subject, {**schema, _REPEATED_AFTER: version})


def list_later_versions(registry: Registry, subject: str, schema: Mapping[str, Any]) -> list[int]:
    """Return the versions since a table last had a schema, the newest first; none if it never had it."""
    versions: list[int] = []
    for version, registered in registry.read_versions(subject):
        if isinstance(registered, dict) and TableRules.of(registered) == TableRules.of(schema):
            return versions
        versions.append(version)
    return []


def withdraw_incompatible_versions(registry: Registry, subject: str, schema: Mapping[str, Any]) -> None:
    """Let a table return to an earlier schema that cannot read the later ones. They would also prevent all further edits."""
    _, is_compatible = registry.compare_with_latest(subject, schema) or (None, True)
    for version in [] if is_compatible else list_later_versions(registry, subject, schema):
        registry.withdraw_version(subject, version)


def list_dropped_names(schemas: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the names of columns that a table has ever given up. Its ``schemas`` begin with the newest."""
    dropped_names = set[str]()
    newer_names: set[str] | None = None
    for schema in schemas:
        names = {field["name"] for field in schema["fields"]}
        dropped_names |= set() if newer_names is None else names - newer_names
        newer_names = names
    return dropped_names


def list_reused_columns(registry: Registry, subject: str, schema: Mapping[str, Any]) -> list[str]:
    """Return the columns that a new schema adds under the names of dropped ones. Only `fluvial apply` clears their values."""
    if SQL_TABLE not in schema:
        return []
    schemas = read_table_schemas(registry, subject)
    latest = next(schemas, schema)
    present_names = {field["name"] for field in latest["fields"]}
    added_names = {field["name"] for field in schema["fields"] if not field.get("aliases")} - present_names
    return sorted(added_names & list_dropped_names(chain([latest], schemas))) if added_names else []


def list_endangered_columns(registry: Registry, subject: str, schema: Mapping[str, Any]) -> list[str]:
    """Return the columns of a table that a new schema drops, renames, converts, or no longer lets be null."""
    rules = TableRules.of(schema)
    if rules is None:
        return []
    former = TableRules.of(next(read_table_schemas(registry, subject), {}))
    if former is None:
        return []
    newly_required = set(rules.not_null) - set(former.not_null)
    return [
        name
        for name, sql_type in former.types.items()
        if name not in rules.types
        or name in newly_required
        or not keeps_all_values(sql_type.name, rules.types[name].name)
    ]
