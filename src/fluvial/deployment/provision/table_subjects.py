"""Registers and compares the Avro schemas of SQL tables in the schema registry, for edits and for undoing them.

The latest version in a table's subject tells producers what to write, and `fluvial plan` what is deployed. A schema that fluvial
has made from a declaration has the attribute `SQL_TABLE`, from which `TableRules` reads the column types and constraints. The
earlier names of a renamed column are its Avro aliases.

All functions block, and raise a `RegistryUnavailableError` if the registry does not answer.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from fluvial.base.formats.avro.sql_types import IGNORES_UNKNOWN_FIELDS, SQL_TABLE, TAKES_TIME_OF_RECEIPT
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.transport.registry import COMPATIBILITY, Registry
from fluvial.errors import SchemaError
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
        _register(registry, subject, schema)
    elif not is_latest(registry, subject, schema):
        # A registry makes no new version of a schema that it knows, and old records still need the old version.
        version, _ = next(registry.read_versions(subject))
        _register(registry, subject, {**schema, _REPEATED_AFTER: version})


def _register(registry: Registry, subject: str, schema: Mapping[str, Any]) -> None:
    """Register a schema. If the registry only refuses it because of a reused column name, switch its check off for this call."""
    try:
        registry.register(subject, schema)
    except SchemaError:
        if not _can_read_own_fields(registry, subject, schema):
            raise
        level = registry.compatibility(subject) or COMPATIBILITY
        registry.set_compatibility(subject, "NONE")
        try:
            registry.register(subject, schema)
        finally:
            registry.set_compatibility(subject, level)


def compare_table_schema(registry: Registry, subject: str, schema: Mapping[str, Any]) -> tuple[Any, bool] | None:
    """Return the latest schema of a subject and whether a table's schema can read it, or None if there is none.

    Unlike in the registry's own check, a renamed column need not read a dropped one whose name it has.
    """
    comparison = registry.compare_with_latest(subject, schema)
    if comparison is None or comparison[1]:
        return comparison
    return comparison[0], _can_read_own_fields(registry, subject, schema)


def _can_read_own_fields(registry: Registry, subject: str, schema: Mapping[str, Any]) -> bool:
    """Return whether a schema with renamed columns can read each version, if these have the names that they had then."""
    if not any("aliases" in field for field in schema["fields"]):
        return False
    fields = schema["fields"]
    for version, registered in registry.read_versions(subject):
        if isinstance(registered, dict) and SQL_TABLE in registered:
            written_names = {field["name"] for field in registered["fields"]}
            fields = [_drop_later_names(field, written_names) for field in fields]
        if not any(
            registry.can_follow(subject, {**schema, "fields": one}, version) for one in (fields, schema["fields"])
        ):
            return False
    return True


def _drop_later_names(field: Mapping[str, Any], written_names: Collection[str]) -> Mapping[str, Any]:
    """Return a field as it was named in a version with ``written_names``. If that has several of its names, the oldest counts."""
    names = [field["name"], *field.get("aliases", ())]
    oldest = max((number for number, name in enumerate(names) if name in written_names), default=0)
    return {**field, "name": names[oldest], "aliases": names[oldest + 1 :]} if oldest else field


def list_later_versions(registry: Registry, subject: str, schema: Mapping[str, Any]) -> list[int]:
    """Return the versions that were registered since a table last had ``schema``, the newest first; none if it never had it."""
    versions: list[int] = []
    for version, registered in registry.read_versions(subject):
        if isinstance(registered, dict) and TableRules.of(registered) == TableRules.of(schema):
            return versions
        versions.append(version)
    return []


def withdraw_incompatible_versions(registry: Registry, subject: str, schema: Mapping[str, Any]) -> None:
    """Withdraw the versions after ``schema`` if it cannot read them, so that a table can return to it and be edited again."""
    _, is_compatible = compare_table_schema(registry, subject, schema) or (None, True)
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


def was_other_column(name: str, own_names: Collection[str], schemas: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a table has ever had a column of some name, other than the one with ``own_names``."""
    fields = (field for schema in schemas for field in schema["fields"] if field["name"] == name)
    return any(set(own_names).isdisjoint(field.get("aliases", ())) for field in fields)


def list_unfitting_columns(
    registry: Registry, subject: str, schema: Mapping[str, Any], new_names: Mapping[str, str]
) -> list[str]:
    """Return the columns that a return to the earlier ``schema`` drops, converts, or makes NOT NULL.

    ``new_names`` has the restored name of each renamed column, by its present name.
    """
    rules = TableRules.of(schema)
    later = TableRules.of(next(read_table_schemas(registry, subject), {})) if rules else None
    if rules is None or later is None:
        return []
    return _list_endangered(later, rules, _match_names(later, rules) | dict(new_names))


def list_unreadable_columns(registry: Registry, subject: str, schema: Mapping[str, Any]) -> list[str]:
    """Return the columns for which an earlier schema of a table may refuse the records of later versions."""
    rules = TableRules.of(schema)
    assert rules is not None
    later_versions = list_later_versions(registry, subject, schema)
    unreadable_names = set[str]()
    for version, registered in registry.read_versions(subject):
        if version not in later_versions:
            break
        if not isinstance(registered, dict) or (later := TableRules.of(registered)) is None:
            return list(rules.types)  # only the registry can compare the schema of a producer
        new_names = _match_names(later, rules)
        unreadable_names |= {new_names.get(name, name) for name in _list_endangered(later, rules, new_names)}
        unreadable_names |= (
            set(rules.not_null) - rules.defaults.keys() - {new_names.get(one, one) for one in later.types}
        )
    return [name for name in rules.types if name in unreadable_names]


def _match_names(later: TableRules, rules: TableRules) -> dict[str, str]:
    """Return the column of ``rules`` that reads each renamed field of ``later``, by the field's name. Aliases in either count."""
    by_own_alias = {name: rules.new_names[name] for name in later.types if name in rules.new_names}
    old_names = ((name, rules.new_names.get(old_name, old_name)) for old_name, name in later.new_names.items())
    return {
        name: old_name for name, old_name in old_names if name not in rules.types and old_name in rules.types
    } | by_own_alias


def _list_endangered(older: TableRules, rules: TableRules, new_names: Mapping[str, str]) -> list[str]:
    """Return the columns of ``older`` that ``rules`` drops, makes NOT NULL, or gives a type that cannot hold all their values."""

    def is_endangered(name: str) -> bool:
        new_name = new_names.get(name, name)
        if new_name not in rules.types or (new_name in rules.not_null and name not in older.not_null):
            return True
        return not keeps_all_values(older.types[name].name, rules.types[new_name].name)

    return list(filter(is_endangered, older.types))
