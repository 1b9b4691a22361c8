"""Compares two versions of a view's rows in DuckDB. No server is contacted, and only the examples reach Python.

`fluvial compare` adds the deployed rows as the side "before", and the rows after the edit as "after". Rows that workers change
meanwhile are "unsettled", and are not compared. A row's "identity" is the columns that say which deployed row it replaces.

Rows are matched in two rounds: first by their values in all common columns, and then the remaining ones by their identity.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain, zip_longest
from typing import Any, Literal

import pyarrow as pa

from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.base.results.layout import carrier_type
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.audit.views.reference import ABSOLUTE_TOLERANCE, RELATIVE_TOLERANCE
from fluvial.operations.compare.results import ColumnDifference, RowDifferences, RowExample
from fluvial.stream_apps.plan.views.nodes import is_number
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.rounded_columns import find_rounded_columns, has_doubles

# "unsettled" has versions of the deployed rows that workers have changed meanwhile, and "latest" the last version of each.
Side = Literal["before", "after", "unsettled", "latest"]
_SIDES: tuple[Side, ...] = ("before", "after", "unsettled", "latest")
_TIME_TYPES = ("DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE")
_FRACTION = quote_text(r"-?\d+\.\d+(?:e[-+]?\d+)?|-?\d+e[-+]?\d+")
_CONDITIONS: dict[Literal["added", "removed", "changed"], str] = {
    "changed": "is_changed",
    "added": "before_id IS NULL",
    "removed": "after_id IS NULL",
}


class RowComparison:
    """Keeps both versions in a connection of its own. A new view has no ``edit``."""

    def __init__(self, connection: Any, view: PlannedView, edit: ViewEdit | None) -> None:
        self._connection = connection
        # The columns of both versions, by their names in the DuckDB tables of the sides.
        self._columns = {f"c{number}": column for number, column in enumerate(_list_columns(view, edit))}
        self._common = [name for name, column in self._columns.items() if column.type and column.former_type]
        self._identity = None if edit is None else _choose_identity(view, edit)
        rounded_names = find_rounded_columns(view)
        self._rounded = [
            name
            for name in self._common
            if self._columns[name].name in rounded_names and _has_doubles(self._columns[name])
        ]
        self._key = [name for name in self._common if self._columns[name].name in view.key]
        traits = view.outline_nodes[-1].traits
        # Otherwise the versions of a row have the same identity, or a row has only one version.
        self._has_unknown_versions = traits.is_changing and not traits.is_unique_by(
            view.output_by_name[name] for name in self._identity or ()
        )
        for side in _SIDES:
            columns = ", ".join(f"{name} {_choose_type(column, side)}" for name, column in self._columns.items())
            self._run(f'CREATE TEMP TABLE "{side}" ({columns})')

    def add(self, side: Side, values: pa.Table) -> None:
        """Add rows to a side. Their columns have the new names."""
        if len(values):
            names = {name: column.name for name, column in self._columns.items() if _find_type(column, side)}
            self._connection.register("part", values.select(list(names.values())).rename_columns(list(names)))
            self._run(f'INSERT INTO "{side}" BY NAME FROM part')
            self._connection.unregister("part")

    def select(self, side: Side) -> str:
        """Return a query for the rows of a side, with the new names."""
        columns = (f"{name} AS {quote_name(one.name)}" for name, one in self._columns.items() if _find_type(one, side))
        return f'FROM "{side}" SELECT {", ".join(columns)}'

    def compare(self, limit: int) -> RowDifferences:
        """Return the differences, with up to ``limit`` examples."""
        self._match_rows()
        if self._has_unknown_versions:
            self._leave_out_unpublished_versions()
        is_pair = "before_id IS NOT NULL AND after_id IS NOT NULL"
        differences = {name: _write_difference(column, name) for name, column in self._columns.items()}
        is_inexact = " OR ".join(differences[name] for name in self._rounded) or "false"
        differences |= {name: _write_distance(self._columns[name], name) for name in self._rounded}
        flags = ", ".join(f"{is_pair} AND ({differs}) AS {name}_differs" for name, differs in differences.items())
        is_changed = " OR ".join(f"{name}_differs" for name in self._columns)
        self._run(
            f"CREATE TEMP TABLE flags AS FROM {_join_sides('pairs')} "
            f"SELECT before_id, after_id, {flags}, {is_changed} AS is_changed, "
            f"{is_pair} AND NOT is_changed AND ({is_inexact}) AS is_rounded"
        )
        conditions = [*_CONDITIONS.values(), "is_rounded", *(f"{name}_differs" for name in self._columns)]
        counts = ", ".join(f"count(*) FILTER ({condition})" for condition in conditions)
        [(total, changed, added, removed, rounded, *by_column)] = self._run(f"FROM flags SELECT count(*), {counts}")
        [(not_compared,)] = self._run(
            'SELECT greatest((FROM "before" SELECT count(*)) - (FROM pairs SELECT count(before_id)), '
            '(FROM "after" SELECT count(*)) - (FROM pairs SELECT count(after_id)))'
        )
        columns = zip(self._columns.values(), by_column, strict=True)
        return RowDifferences(
            added=added,
            removed=removed,
            changed=changed,
            unchanged=total - added - removed - changed,
            rounded=rounded,
            not_compared=not_compared,
            matched_by=self._identity or (),
            columns=tuple(replace(column, changed=count) for column, count in columns),
            examples=self._choose_examples(limit),
        )

    @property
    def _identity_names(self) -> list[str]:
        return [name for name, column in self._columns.items() if column.name in (self._identity or ())]

    def _match_rows(self) -> None:
        """Create the table ``pairs``, which has the id of each settled row once."""
        identity = self._write_identity()
        contents = self._write_hash(self._common)
        doubles = [name for name in self._common if _has_doubles(self._columns[name])]
        is_settled = f"NOT {self._write_is_unsettled()}"
        are_comparable = "true" if self._common or self._identity is not None else "false"
        self._create_pairs("equal_pairs", contents, doubles, (is_settled, is_settled), are_comparable)
        if self._identity is None:
            self._run("ALTER TABLE equal_pairs RENAME TO pairs")
            return
        are_left = (
            "rowid IN (FROM equal_pairs SELECT before_id WHERE after_id IS NULL)",
            "rowid IN (FROM equal_pairs SELECT after_id WHERE before_id IS NULL)",
        )
        self._create_pairs("pairs", identity, self._common, are_left, "true")
        self._run("INSERT INTO pairs FROM equal_pairs WHERE before_id IS NOT NULL AND after_id IS NOT NULL")

    def _write_hash(self, names: Sequence[str]) -> str:
        """Return SQL for a hash of some columns. It ignores the last digits of sums of doubles, which depend on their order."""
        values = (
            _write_comparable(self._columns[name], name, "FLOAT" if name in self._rounded else "DOUBLE")
            for name in names
        )
        return f"hash({', '.join(values)})" if names else "0::UBIGINT"

    def _write_identity(self) -> str:
        return self._write_hash(self._common if self._identity is None else self._identity_names)

    def _write_is_unsettled(self) -> str:
        return f"({self._write_identity()} IN (FROM unsettled SELECT {self._write_identity()}))"

    def _leave_out_unpublished_versions(self) -> None:
        """Remove one new row from ``pairs`` for each row of its key that workers have changed, and that is not accounted for.

        Workers publish once in an epoch, so they may never publish the version of a row at the moment when the tables were read.
        Without a unique key, that version looks like an added row.
        """
        key = self._write_hash(self._key)
        is_unsettled = self._write_is_unsettled()
        sides = " UNION ALL ".join(
            f'FROM "{side}" SELECT {key} AS row_key, {quote_text(side)} AS side WHERE {is_unsettled}'
            for side in ("before", "after", "latest")
        )
        missing_versions = (
            f"FROM ({sides}) SELECT row_key, greatest(countif(side = 'before'), countif(side = 'latest')) "
            "- countif(side = 'after') AS missing GROUP BY row_key"
        )
        added_ids = "FROM pairs SELECT after_id WHERE before_id IS NULL"
        added = f'FROM "after" SELECT rowid AS id, {key} AS row_key WHERE rowid IN ({added_ids})'
        self._run(
            f"DELETE FROM pairs WHERE after_id IN (FROM ({added}) JOIN ({missing_versions}) USING (row_key) "  # noqa: S608 -- quoted
            "SELECT id QUALIFY row_number() OVER (PARTITION BY row_key ORDER BY id) <= missing)"
        )

    def _create_pairs(
        self, table: str, group: str, order: Sequence[str], conditions: tuple[str, str], are_comparable: str
    ) -> None:
        """Pair the n-th rows of both sides in each group."""
        window = f"PARTITION BY row_group ORDER BY {', '.join(order)}" if order else "PARTITION BY row_group"
        before, after = (
            f'(FROM (FROM "{side}" SELECT rowid AS {side}_id, {group} AS row_group, * WHERE {condition}) '
            f"SELECT {side}_id, row_group, row_number() OVER ({window}) AS place)"
            for side, condition in zip(("before", "after"), conditions, strict=True)
        )
        self._run(
            f"CREATE TEMP TABLE {table} AS FROM {before} AS b FULL JOIN {after} AS a "
            f"ON b.row_group = a.row_group AND b.place = a.place AND {are_comparable} SELECT before_id, after_id"
        )

    def _choose_examples(self, limit: int) -> tuple[RowExample, ...]:
        """Return up to ``limit`` rows, with about equal numbers of changed, added and removed ones."""
        kinds = list(_CONDITIONS)
        rounds = zip_longest(*(self._list_examples(kind, limit) for kind in kinds))
        chosen = list(filter(None, chain.from_iterable(rounds)))[:limit]
        return tuple(sorted(chosen, key=lambda example: kinds.index(example.kind)))

    def _list_examples(self, kind: Literal["added", "removed", "changed"], limit: int) -> Iterator[RowExample]:
        # A changed value tells more than one in a new column.
        changes_common = " OR ".join(f"{name}_differs" for name in self._common or self._columns)
        side = "b" if kind == "removed" else "a"
        order = ", ".join(f"{side}.{name}" for name in self._identity_names or self._columns)
        chosen = (
            f"(FROM {_join_sides('flags')} SELECT flags.* WHERE {_CONDITIONS[kind]} "
            f"ORDER BY ({changes_common}) DESC, {order} LIMIT {limit:d})"
        )
        lists = (
            ", ".join(pattern.format(name) for name in self._columns)
            for pattern in ("b.{}::VARCHAR", "a.{}::VARCHAR", "{}_differs")
        )
        selected = ", ".join(f"[{items}]" for items in lists)
        query = f"FROM {_join_sides(chosen)} SELECT {selected} ORDER BY ({changes_common}) DESC, {order}"
        columns = list(self._columns.values())
        for old_texts, new_texts, flags in self._run(query):
            before = {column.name: text for column, text in zip(columns, old_texts, strict=True) if column.former_type}
            after = {column.name: text for column, text in zip(columns, new_texts, strict=True) if column.type}
            changed_names = tuple(column.name for column, differs in zip(columns, flags, strict=True) if differs)
            yield RowExample(
                kind, None if kind == "added" else before, None if kind == "removed" else after, changed_names
            )

    def _run(self, statement: str) -> list[Any]:
        return list(self._connection.execute(statement).fetchall())


def _list_columns(view: PlannedView, edit: ViewEdit | None) -> Iterator[ColumnDifference]:
    """Yield the columns of the new version, and then the dropped ones."""
    deployed_types = dict(edit.renamed.columns) if edit else {}
    old_names = {name: name for name in deployed_types}
    old_names |= {new: old for old, new in edit.new_names.items()} if edit else {}
    types = view.layout.sql_types
    for name in types | deployed_types:
        yield ColumnDifference(name, types.get(name), old_names.get(name), deployed_types.get(name))


def _choose_identity(view: PlannedView, edit: ViewEdit) -> tuple[str, ...] | None:
    """Return the columns that say which deployed row a new one replaces; None if there are none. A single row needs no column."""
    deployed = edit.renamed
    common_names = deployed.sql_types.keys() & view.layout.sql_types.keys()
    if not common_names >= {*deployed.key, *filter(None, [deployed.time])}:
        return None
    traits = view.outline_nodes[-1].traits
    names = {output: name for name, output in view.output_by_name.items() if name in common_names}
    if traits.is_unique_by(names):
        return tuple(name for output, name in names.items() if output in traits.key)
    identity = tuple(dict.fromkeys([*view.key, *filter(None, [view.time])]))
    return identity if identity and common_names >= set(identity) else None


def _find_type(column: ColumnDifference, side: Side) -> str | None:
    return column.type if side == "after" else column.former_type


def _choose_type(column: ColumnDifference, side: Side) -> str:
    return carrier_type(_find_type(column, side) or "VARCHAR")


def _join_sides(pairs: str) -> str:
    return f'{pairs} LEFT JOIN "before" AS b ON b.rowid = before_id LEFT JOIN "after" AS a ON a.rowid = after_id'


def _has_doubles(column: ColumnDifference) -> bool:
    return has_doubles(f"{column.type} {column.former_type}")


def _are_numbers(column: ColumnDifference) -> bool:
    return is_number(column.type or "") and is_number(column.former_type or "")


def _write_comparable(column: ColumnDifference, value: str, float_type: str) -> str:
    """Return an expression that has the same type on both sides."""
    if _are_numbers(column) and _has_doubles(column):
        return f"try_cast({value} AS {float_type})"
    if _are_numbers(column) and column.type != column.former_type:  # no type may have the values of both
        without_last_zeros = rf"regexp_replace({value}::VARCHAR, '\.0*$|(\.\d*[1-9])0+$', '\1')"
        return rf"regexp_replace({without_last_zeros}, '^(-?)0', '\1')"
    is_plain = column.type == column.former_type and (_are_numbers(column) or column.type in _TIME_TYPES)
    return value if is_plain else f"{value}::VARCHAR"


def _write_difference(column: ColumnDifference, name: str) -> str:
    """Return the condition that a column has different values in the rows ``b`` and ``a``."""
    old = f"b.{name}"
    new = f"a.{name}"
    if not (column.type and column.former_type):
        return f"{old} IS NOT NULL OR {new} IS NOT NULL"
    old_value, new_value = (_write_comparable(column, value, "DOUBLE") for value in (old, new))
    return f"{old_value} IS DISTINCT FROM {new_value}"


def _write_distance(column: ColumnDifference, name: str) -> str:
    """Return the condition that a column differs in the rows ``b`` and ``a`` by more than the last digits of its doubles."""
    differs = _write_difference(column, name)
    old_value, new_value = (_write_comparable(column, f"{side}.{name}", "DOUBLE") for side in "ba")
    if _are_numbers(column):
        return f"{differs} AND NOT {_write_closeness(old_value, new_value)}"
    # The doubles are inside of lists or structs.
    old_rest, new_rest = (f"regexp_replace({text}, {_FRACTION}, '#', 'g')" for text in (old_value, new_value))
    numbers = ", ".join(f"regexp_extract_all({text}, {_FRACTION})::DOUBLE[]" for text in (old_value, new_value))
    distant = f"list_filter(list_zip({numbers}), lambda pair: NOT {_write_closeness('pair[1]', 'pair[2]')})"
    return f"CASE WHEN {differs} THEN {old_rest} IS DISTINCT FROM {new_rest} OR len({distant}) > 0 ELSE false END"


def _write_closeness(old: str, new: str) -> str:
    tolerance = f"greatest({RELATIVE_TOLERANCE} * greatest(abs({old}), abs({new})), {ABSOLUTE_TOLERANCE})"
    return (
        f"coalesce({old} = {new} OR (isfinite({old}) AND isfinite({new}) AND abs({old} - {new}) <= {tolerance}), false)"
    )
