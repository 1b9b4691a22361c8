"""Turns the draft of a table into a `SqlTable` with its columns, defaults, primary key and checks.

A "draft" is what ``CREATE TABLE`` and later statements have said, with types and expressions still as tokens. Its "unclear" names
are those in parts that were refused; a mention of one is not reported again. The module also writes the warnings about what
fluvial accepts but does not enforce, such as UNIQUE, or a DEFAULT that depends on the clock or other outside state.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from fluvial.stream_apps.declare.sql.column_types import ColumnType, NamedTypes, has_bare_float, read_column_type
from fluvial.stream_apps.declare.sql.columns import KEY_HINT
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, TableWarning
from fluvial.stream_apps.declare.sql.expressions import evaluate_default, find_outside_state, read_check
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.declare.sql.table_drafts import ColumnDraft, TableDraft
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token


class TableResolver:
    """Resolves one draft. Mistakes go to the cursor's ``problems``, and the columns that have one are left out."""

    def __init__(self, cursor: Cursor, draft: TableDraft, named_types: NamedTypes) -> None:
        self._cursor = cursor
        self._problems = cursor.problems
        self._draft = draft
        self._named_types = named_types
        self._types: dict[str, ColumnType] = {}

    def resolve(self) -> SqlTable:
        """Return the table without its options."""
        draft = self._draft
        columns = tuple(filter(None, map(self._resolve_column, draft.columns)))
        draft.unclear_names |= {column.name.name.lower() for column in draft.columns}
        draft.unclear_names -= {column.name.lower() for column in columns}
        primary_key: tuple[str, ...] = ()
        with self._problems.collect():
            primary_key = self._resolve_primary_key()
        draft.is_partial |= bool(draft.primary_keys) and not primary_key
        columns = tuple(replace(one, is_nullable=False) if one.name in primary_key else one for one in columns)
        checks = []
        for tokens in draft.checks:
            with self._problems.collect():
                if columns and not self._mentions_refused(tokens):
                    checks.append(read_check(tokens, columns, self._named_types))
        name = draft.name
        return SqlTable(
            name.name, name.name, columns, primary_key=primary_key, location=name.location, checks=tuple(checks)
        )

    def list_warnings(self, table: SqlTable) -> Iterator[TableWarning]:
        """Yield what the statements say, but fluvial does not do. ``table`` has its options."""
        for column in table.columns:
            for difference in self._list_differences(column):
                yield TableWarning(column.location, f"{table.name}.{column.name} {difference}")
        has_texts = any(column.type == "VARCHAR" for column in table.columns)
        if has_texts and (collation := self._draft.ignored_collation):
            yield TableWarning(
                collation.location,
                f"COLLATE {collation.name} is not applied, so table {table.name} compares texts "
                "by their bytes; remove it, and use lower() in the views that should ignore letter case",
            )
        if table.has_change_data:  # its database has done all of the following
            return
        yield from self._describe_lengths(table)
        for column in table.columns:
            yield from self._describe_unused_default(table, column)
        unique_columns = {name.lower() for name in table.primary_key or table.identity_columns}
        for constraint in self._draft.unenforced:
            location = constraint.keyword.location
            if not constraint.columns:
                yield TableWarning(
                    location,
                    f"the foreign key of {table.name} is not enforced, and deletions don't cascade; "
                    "remove it, and join the tables in a view",
                )
            elif not unique_columns or not unique_columns <= constraint.columns:
                yield TableWarning(
                    location,
                    f"UNIQUE is not enforced in {table.name}, so rows with equal values all count; "
                    "remove it, or make these columns the PRIMARY KEY or the option identity",
                )

    def _resolve_primary_key(self) -> tuple[str, ...]:
        draft = self._draft
        keys = draft.primary_keys
        if len(keys) > 1:
            keys[1][0].location.refuse("a second primary key", KEY_HINT)
        names = [*draft.unclear_names, *(column.name.name for column in draft.columns)]
        primary_key = tuple(find_column(token.name, names, token.location) for key in keys for token in key)
        if len(set(primary_key)) < len(primary_key):
            keys[0][0].location.refuse("the primary key has a column twice", "remove one")
        return primary_key

    def _resolve_column(self, draft: ColumnDraft) -> SqlColumn | None:
        name = draft.name.name
        column_type = None
        with self._problems.collect():
            column_type = read_column_type(draft.type, self._cursor.text_of(draft.type), self._named_types)
        if column_type is None:
            # A missing comma makes the next column a part of the type.
            self._draft.unclear_names.update(
                token.name.lower() for token in draft.type[1:] if token.text.isidentifier()
            )
            return None
        self._types[name] = column_type
        is_nullable = draft.is_nullable and not column_type.is_serial
        column = SqlColumn(
            name, column_type.name, is_nullable, location=draft.name.location, time_digits=column_type.time_digits
        )
        if draft.default and not find_outside_state(draft.default) and not self._mentions_refused(draft.default):
            with self._problems.collect():
                return replace(column, default=evaluate_default(draft.default, column, self._named_types))
        return column

    def _mentions_refused(self, tokens: Sequence[Token]) -> bool:
        """Return whether an expression names a column or type whose own mistake is reported."""
        names = {token.name.lower() for token in tokens if token.kind in ("identifier", "keyword")}
        refused_types = {name for name, sql_type in self._named_types.items() if sql_type is None}
        return not names.isdisjoint(self._draft.unclear_names | refused_types)

    def _list_differences(self, column: SqlColumn) -> Iterator[str]:
        """Yield how a column treats its values differently than PostgreSQL does, and what to write."""
        draft = self._draft.find_column(column.name)
        assert draft is not None
        if warning := self._types[column.name].warning:
            yield warning
        if has_bare_float(draft.type):
            yield (
                "has a FLOAT, which keeps about 7 digits, and not 15 as in PostgreSQL; "
                "write DOUBLE, or REAL to keep the type"
            )

    def _describe_lengths(self, table: SqlTable) -> Iterator[TableWarning]:
        limited = [column for column in table.columns if self._types[column.name].max_length is not None]
        if limited:
            names = ", ".join(column.name for column in limited)
            example = f"TEXT CHECK (length({limited[0].name}) <= {self._types[limited[0].name].max_length})"
            hint = f"write TEXT, or {example}" if limited[0].type == "VARCHAR" else "remove the length"
            yield TableWarning(limited[0].location, f"table {table.name} does not limit the length of {names}; {hint}")

    def _describe_unused_default(self, table: SqlTable, column: SqlColumn) -> Iterator[TableWarning]:
        draft = self._draft.find_column(column.name)
        assert draft is not None
        if column.is_arrival_time or (table.takes_time_of_receipt and column.name == table.time):
            return
        consequence = "gets null" if column.is_nullable and column.name != table.time else "is rejected"
        outcome = f"a record without {table.name}.{column.name} {consequence}"
        if draft.on_update:
            yield TableWarning(
                draft.on_update.location,
                f"ON UPDATE is not applied to {table.name}.{column.name}, "
                "because a retry would get another value; remove it, and send the value",
            )
        if draft.sequence or self._types[column.name].is_serial:
            edit = f"write {column.type} NOT NULL"
            if draft.sequence:
                edit = (
                    "remove GENERATED … AS IDENTITY" if draft.sequence.word == "GENERATED" else "remove AUTO_INCREMENT"
                )
            location = (draft.sequence or draft.type[0]).location
            yield TableWarning(
                location,
                f"rows are not numbered, because a retry would count twice, so {outcome}; {edit}, and send the value",
            )
        elif draft.default and (find_outside_state(draft.default) or column.name in table.version):
            expression = re.sub(r"\s+", " ", self._cursor.text_of(draft.default))
            reason = (
                "each record needs its own version"
                if column.name in table.version
                else "a retry would get another value"
            )
            can_take_receipt = column.name == table.time and not table.primary_key and table.source is None
            alternative = ", or accept that with missing_time = 'received'" if can_take_receipt else ""
            yield TableWarning(
                draft.default[0].location,
                f"DEFAULT {expression} is not applied, because {reason}, so {outcome}; "
                f"remove the DEFAULT, and send the value{alternative}",
            )
