"""Reconstructs the declaration that a table had before an edit, and compares it with the new one, for plan and apply.

The previous declaration is pieced together from three sources: the table's schemas in the registry, the histories in its
checkpoints, and its "description" there (its options as texts). A history has the stored types, and "periods": stretches of
records of which the same columns were stored. A column's ``names`` are its present name and those of ``renamed_from``.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.sql_types import SQL_DEFAULT, SQL_TYPE, TableCheck, parse_sql_type
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.deployment.changes.views.edits.earlier_names import ABSENT_SUFFIX, has_taken_name, trace_names
from fluvial.deployment.provision.table_subjects import list_dropped_names, was_other_column
from fluvial.stream_apps.declare.sql.definitions import ColumnDefault, SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.tables.completeness import was_absent
from fluvial.stream_apps.views.tables.history import Period, TableHistory
from fluvial.stream_apps.views.tables.widening import can_widen, find_type_conflicts, keeps_all_values

_TEXT_OR_WORD = re.compile(r"'[^']*'|\w+")


@dataclass(frozen=True)
class TableEdit:
    """The previous (``deployed``) and the new (``declared``) declaration of a table, which may be equal.

    Attributes:
        is_known: False if some rules of the previous declaration could not be reconstructed.
        cleared_names: names of declared columns under which the stored rows have the values of another, dropped column. These
            values are ignored, so a column without any other name gets its default, or null.
        reused_names: the cleared names that this very edit takes over. The others were taken by earlier edits, which the rows
            have missed because they are restored from before these.
    """

    deployed: SqlTable
    declared: SqlTable
    is_known: bool = True
    cleared_names: frozenset[str] = frozenset()
    reused_names: frozenset[str] = frozenset()

    @cached_property
    def column_pairs(self) -> list[tuple[SqlColumn, SqlColumn]]:
        """The previous and the new definition of each column that stays."""
        old_names = {column.name for column in self.deployed.columns}
        declared = {}
        for column in self.declared.columns:
            names = [name for name in self._list_own_names(column) or column.names if name in old_names]
            if names:  # with several, it takes the name of a column that is dropped now
                declared[names[-1]] = column
        return [(column, declared[column.name]) for column in self.deployed.columns if column.name in declared]

    def _list_own_names(self, column: SqlColumn) -> list[str]:
        return [name for name in column.names if name not in self.cleared_names]

    @property
    def replaced_names(self) -> set[str]:
        """The `cleared_names` that belong to a column whose values are stored under another of its names."""
        kept_columns = filter(self._list_own_names, self.declared.columns)
        return {name for column in kept_columns for name in column.names} & self.cleared_names

    def describe_key(self, record_key: str) -> str:
        """Return a previous record key with the present names of its columns."""
        dropped = {name: f"the dropped {name}" for name in self.replaced_names}
        return rename_words(record_key, self.declared.new_names | dropped)

    @property
    def new_names(self) -> dict[str, str]:
        """The names of the columns that this edit renames, by their previous names."""
        return {old.name: new.name for old, new in self.column_pairs if old.name != new.name}

    @property
    def dropped_columns(self) -> list[SqlColumn]:
        """The columns that only the previous declaration has."""
        remaining = [old for old, _ in self.column_pairs]
        return [column for column in self.deployed.columns if column not in remaining]

    @property
    def added_columns(self) -> list[SqlColumn]:
        """The columns that only the new declaration has."""
        remaining = [new for _, new in self.column_pairs]
        return [column for column in self.declared.columns if column not in remaining]

    @property
    def converted_names(self) -> set[str]:
        """The columns whose values may change."""
        return {
            new.name
            for old, new in self.column_pairs
            if not keeps_all_values(old.type, new.type) or new.time_digits not in (None, old.time_digits)
        }

    @property
    def switched_arrival_names(self) -> list[str]:
        """The columns that keep their stored values, but are the arrival time only before or only afterwards."""
        return [
            new.name
            for old, new in self.column_pairs
            if old.is_arrival_time != new.is_arrival_time and self._list_own_names(new)
        ]

    @property
    def newly_required_names(self) -> set[str]:
        """The columns that only the new declaration has as NOT NULL."""
        was_required = {column.name for column in self._renamed.columns if not column.is_nullable}
        return {column.name for column in self.declared.columns if not column.is_nullable} - was_required

    @property
    def changes_defaults(self) -> bool:
        """Whether an existing column gets another default."""
        return any(old.default != new.default for old, new in self.column_pairs)

    @property
    def changes_keys(self) -> bool:
        """Whether other records may count as repetitions, versions or deletions."""
        key_columns = {*self.declared.primary_key, *self.declared.identity_columns}
        has_other_options = _list_key_options(self._renamed) != _list_key_options(self.declared)
        return has_other_options or not key_columns.isdisjoint(self.converted_names)

    @property
    def may_admit_records(self) -> bool:
        """Whether records may count that the previous declaration has dropped. Only the log has these."""
        removes_check = bool(_list_conditions(self._renamed) - _list_conditions(self.declared))
        return removes_check or self.changes_keys or not self.is_known

    @property
    def may_lose_values(self) -> bool:
        """Whether the edit may remove rows or alter values, so that the rows must be read to find out."""
        return bool(self.newly_required_names or self.dropped_columns or self.converted_names or not self.keeps_events)

    @property
    def keeps_events(self) -> bool:
        """Whether the same events count, at the same times. Names and defaults have no influence on that."""
        return self.keeps_keys_and_times and _list_conditions(self._renamed) == _list_conditions(self.declared)

    @property
    def keeps_keys_and_times(self) -> bool:
        """Whether keys and times stay the same, so that only a changed CHECK could let other events count."""
        has_same_digits = all(old.time_digits == new.time_digits for old, new in self.column_pairs)
        return self.is_known and has_same_digits and not self.changes_keys

    @cached_property
    def _renamed(self) -> SqlTable:
        dropped = {name: name + ABSENT_SUFFIX for name in self.replaced_names}
        return rename_columns(self.deployed, self.new_names | dropped)

    def convert_history(self, history: TableHistory, schemas: SchemaSource) -> TableHistory:
        """Return the history of stored rows after their conversion."""
        new_names = self.declared.new_names
        had_default = {new.name for old, new in self.column_pairs if old.default}
        with_new_default = [one for one in self.declared.columns if one.default and one.name not in had_default]
        with_cleared_name = [one for one in self.declared.columns if not self.cleared_names.isdisjoint(one.names)]

        def is_settled(column: SqlColumn, period: Period) -> bool:
            own_names = self._list_own_names(column)
            return not own_names or was_absent(own_names, period, schemas)

        def convert_period(period: Period) -> Period:
            columns = {new_names.get(name, name) for name in period.columns if name not in self.replaced_names}
            # Their value in these rows is settled now: the default of a new column, or else null.
            columns.update(column.name for column in with_new_default if was_absent(column.names, period, schemas))
            columns.update(column.name for column in with_cleared_name if is_settled(column, period))
            return replace(period, columns=tuple(sorted(columns)))

        types = {new_names.get(name, name): sql_type for name, sql_type in history.types.items()}
        types |= {column.name: column.type for column in self.declared.columns}
        return replace(history, types=types, periods=tuple(map(convert_period, history.periods)))


def find_edit(
    declared: SqlTable,
    schemas: Iterable[Mapping[str, Any]],
    components: Sequence[Mapping[str, Any]],
    description: Mapping[str, str],
) -> TableEdit:
    """Return the edit from the previous declaration of a table to ``declared``.

    The previous declaration is taken from the newest registered schema that fits the checkpoints, or else from the checkpoints
    alone.

    Args:
        schemas: the table's registered schemas, the newest first.
        components: the table's state in each checkpoint; may be empty.
        description: the table's options as the checkpoints describe them; may be empty.
    """
    histories = [TableHistory.from_json(component["history"]) for component in components]

    def has_stored_rules(table: SqlTable) -> bool:
        return all(component["fingerprint"] == TableStep(table).digest for component in components)

    for schema in schemas:
        deployed = _adopt_wider_types(_drop_unusable_options(_read_schema(declared, schema, description)), histories)
        has_conflicts = any(any(find_type_conflicts(deployed, history)) for history in histories)
        if not has_conflicts and has_stored_rules(deployed):
            return TableEdit(deployed, declared)
    stored = _read_histories(declared, histories, description)
    deployed = _drop_unusable_options(stored)
    if not has_stored_rules(deployed):
        deployed = _drop_unusable_options(_read_description(stored, description))
    return TableEdit(deployed, declared, has_stored_rules(deployed))


def find_cleared_columns(
    edit: TableEdit,
    schemas: Iterable[Mapping[str, Any]],
    missed_edits: Sequence[RecordedEdit],
    recorded_edits: Sequence[RecordedEdit],
) -> TableEdit:
    """Return the edit with its ``cleared_names`` and ``reused_names``: the names that columns have taken from dropped ones.

    Only the registered ``schemas``, the newest first, show that a column was dropped: workers may store a new column before it is
    applied, and after a rebuild only the log has a dropped one. ``missed_edits`` are those ``recorded_edits`` of the table that
    were made after its rows were stored.
    """
    cleared_names = {name for column in edit.declared.columns for name in _list_missed_names(column, missed_edits)}
    reused_names = set[str]()
    # With `renamed_from`, the user asks for the values of a dropped column.
    added_names = {column.name for column in edit.added_columns if not column.old_names}
    versions = list(schemas) if added_names or edit.new_names else []
    if added_names and versions:
        dropped_names = added_names & list_dropped_names(versions)
        cleared_names |= dropped_names
        reused_names = dropped_names - {field["name"] for field in versions[0]["fields"]}
    old_names = {column.name for column in edit.deployed.columns}
    for old, new in edit.column_pairs:
        other_names = set(new.names) - set(old.names)
        # An interrupted run or a restore repeats the edit, but the records since then have the column under its new name.
        if old.name == new.name or has_taken_name(new.names, old.name, recorded_edits):
            continue
        if other_names & old_names or (new.name in other_names and was_other_column(new.name, old.names, versions)):
            reused_names |= {new.name} | (other_names & old_names)
    return replace(edit, cleared_names=frozenset(cleared_names | reused_names), reused_names=frozenset(reused_names))


def _list_missed_names(column: SqlColumn, missed_edits: Sequence[RecordedEdit]) -> set[str]:
    """Return the names of a column that belonged to other columns before some edits."""
    earlier_names = column.names
    for edit in reversed(missed_edits):
        earlier_names = trace_names(earlier_names, edit)
    return set(column.names) - set(earlier_names)


def rename_columns(table: SqlTable, new_names: Mapping[str, str]) -> SqlTable:
    """Return a table in whose columns, options and checks some names are replaced."""

    def rename(part: Any) -> Any:
        return tuple(map(rename, part)) if isinstance(part, tuple) else new_names.get(part, part)

    return replace(
        table,
        columns=tuple(replace(column, name=rename(column.name), old_names=()) for column in table.columns),
        key=rename(table.key),
        time=rename(table.time),
        identity=rename(table.identity),
        primary_key=rename(table.primary_key),
        version=rename(table.version),
        deleted=rename(table.deleted),
        checks=tuple(TableCheck(rename_words(one.condition, new_names), rename(one.columns)) for one in table.checks),
    )


def rename_words(sql: str, new_names: Mapping[str, str]) -> str:
    """Replace names outside of quoted texts. The result is for comparisons: a function may have such a name too."""
    return _TEXT_OR_WORD.sub(lambda word: new_names.get(word[0], word[0]), sql)


def _list_key_options(table: SqlTable) -> tuple[object, ...]:
    return table.time, table.identity, table.primary_key, table.version, table.deleted


def _list_conditions(table: SqlTable) -> set[tuple[str, ...]]:
    """Return the tokens of each check, because spaces are only formatting."""
    return {tuple(re.findall(r"'[^']*'|\S", check.condition)) for check in table.checks}


def _read_schema(declared: SqlTable, schema: Mapping[str, Any], description: Mapping[str, str]) -> SqlTable:
    """Return the declaration from which a registered schema was made. ``description`` and ``declared`` supply what it lacks."""
    rules = TableRules.of(schema)
    assert rules is not None
    fields = [field for field in schema["fields"] if SQL_TYPE in field and not field["name"].startswith("__")]
    table = _undo_renames(declared, rules.types)
    table = replace(table, columns=tuple(_read_field(field, rules) for field in fields), time=rules.time or table.time)
    table = _read_description(table, description)
    return replace(
        table,
        identity=() if rules.primary_key else table.identity,
        primary_key=tuple(rules.primary_key),
        version=tuple(rules.version),
        deleted=rules.deleted,
        checks=tuple(rules.checks),
    )


def _adopt_wider_types(table: SqlTable, histories: Sequence[TableHistory]) -> SqlTable:
    """Return a registered table with the types that workers have widened without `fluvial apply`."""

    def widen(column: SqlColumn) -> SqlColumn:
        for history in histories:
            is_stored = any(column.name in period.columns for period in history.periods)
            stored_type = history.types[column.name] if is_stored else column.type
            if can_widen(parse_sql_type(column.type), parse_sql_type(stored_type)):
                column = replace(column, type=stored_type)
        return column

    return replace(table, columns=tuple(map(widen, table.columns)))


def _read_field(field: Mapping[str, Any], rules: TableRules) -> SqlColumn:
    name = field["name"]
    default = None
    if SQL_DEFAULT in field:
        default = ColumnDefault(json.dumps(field[SQL_DEFAULT], ensure_ascii=False), field.get("default"))
    return SqlColumn(
        name,
        field[SQL_TYPE],
        name not in rules.not_null,
        default=default,
        time_digits=rules.time_digits.get(name),
        old_names=tuple(field.get("aliases", ())),
        is_arrival_time=name == rules.arrival_time,
    )


def _read_histories(declared: SqlTable, histories: Sequence[TableHistory], description: Mapping[str, str]) -> SqlTable:
    """Return a table with the stored names and types, for a registry that was lost or a topic that is declared in Python."""
    if not histories:
        return declared
    types = {name: sql_type for history in histories for name, sql_type in history.types.items()}
    table = _undo_renames(declared, types)
    old_columns = [
        column for column in table.columns if column.name in types or not (column.default or column.is_arrival_time)
    ]
    columns = {one.name: replace(one, type=types.get(one.name, one.type)) for one in old_columns}
    for name in filter(None, description.get("primary key", "").split(", ")):
        columns.setdefault(name, SqlColumn(name, types[name]))
    return replace(table, columns=tuple(columns.values()))


def _undo_renames(declared: SqlTable, old_columns: Iterable[str]) -> SqlTable:
    old_names = {declared.new_names[name]: name for name in old_columns if name in declared.new_names}
    return rename_columns(declared, old_names) if old_names else declared


def _read_description(table: SqlTable, description: Mapping[str, str]) -> SqlTable:
    if not description:
        return table

    def read_names(option: str) -> tuple[str, ...]:
        return tuple(filter(None, description.get(option, "").split(", ")))

    return replace(
        table,
        time=description.get("time"),
        identity=read_names("identity"),
        primary_key=read_names("primary key"),
        version=read_names("version"),
        deleted=description.get("deleted"),
        checks=tuple(check for check in table.checks if str(check) in description),
    )


def _drop_unusable_options(table: SqlTable) -> SqlTable:
    """Return a table without the options that name unknown columns. Options and columns may be from different declarations."""
    names = {column.name for column in table.columns}
    return replace(
        table,
        key=table.key if table.key in names else None,
        time=table.time if table.time in names else None,
        identity=table.identity if names.issuperset(table.identity_columns) else (),
        primary_key=tuple(name for name in table.primary_key if name in names),
        version=tuple(name for name in table.version if name in names),
        deleted=table.deleted if table.deleted in names else None,
    )
