"""Compares the rows in a view's Cassandra table with the expected ones, for `fluvial audit`. No server is contacted.

A "group" is the rows with one key and time. A missing and an unexpected row in the same group count as one different row.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from itertools import zip_longest
from typing import Any

import pyarrow as pa

from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.base.results.expiry import write_expired_condition
from fluvial.base.results.layout import carrier_type
from fluvial.base.transport.deployment import FrozenRows
from fluvial.operations.audit.options import AuditSelection
from fluvial.operations.audit.views.reference import Row, RowDifference, ViewReference, compare_rows, list_rows
from fluvial.operations.audit.views.results import ViewDifference
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.rounded_columns import find_rounded_columns, has_doubles

# A time to live has whole seconds, and counts from the clock of a Cassandra node.
EXPIRY_TOLERANCE_MS = 60_000


class ViewComparison:
    """Keeps the expected and the actual rows in a DuckDB database.

    Methods raise DuckDB's errors, as for an expression that fails.

    Several comparisons can share a database and its ``reference``, which must define the view whenever rows are computed.
    """

    def __init__(
        self,
        database: Any,
        view: PlannedView,
        selection: AuditSelection,
        now_ms: Callable[[], int],
        reference: ViewReference | None = None,
    ) -> None:
        self.reference = reference or ViewReference(database, view.tables.values(), (*view.upstream, view.declared))
        self._expected = quote_name(f"__expected_{view.name}")
        self._sample = quote_name(f"__sample_{view.name}")
        self._database = database
        self._view = view
        self._selection = selection
        #: The rows to leave out. Set it before any rows are computed or added.
        self.frozen_rows: FrozenRows | None = None
        self._values = {
            column.name: f"{quote_name(column.name)}::{carrier_type(column.type)}" for column in view.columns
        }
        # A row of a top N can get another time without a deletion.
        times = [name for name in view.layout.identifying_columns if name == view.time]
        self._group = self._label([*view.key, *times])
        # `compare_rows` has a tolerance for all doubles. This value keeps rows apart that differ in any but the sums.
        rounded_names = find_rounded_columns(view)
        exact_values = [
            self._values[one.name] for one in view.columns if has_doubles(one.type) and one.name not in rounded_names
        ]
        self._exact_hash = f"hash({', '.join(['0', *exact_values])})"
        self._now_ms = now_ms
        self._started_ms = self._compared_ms = self._now_ms()
        self._run(f"CREATE OR REPLACE TEMP TABLE __actual AS {self._select(view.name)} LIMIT 0")

    def compute_expected(self) -> None:
        """Run the view over the records that the reference has now."""
        self.reference.check_limits(self._view.name)
        self._run(f"CREATE OR REPLACE TEMP TABLE {self._expected} AS {self._select(self._view.name)}")

    def add_actual(self, rows: pa.Table) -> None:
        """Add rows of the table."""
        self._database.register("__rows", rows)
        self._run(f"INSERT INTO __actual {self._select('__rows')}")

    def list_groups(self, rows: pa.Table) -> set[str]:
        """Return the groups of some rows of the view."""
        self._database.register("__rows", rows)
        return {group for (group,) in self._run(f"FROM __rows SELECT DISTINCT {self._group}")}

    def compare(self) -> tuple[int, list[ViewDifference]]:
        """Return the number of equal rows among the selected ones, and the differences."""
        if self._selection.sample is not None:
            keys = f"FROM {self._expected} SELECT key UNION FROM __actual SELECT key"  # noqa: S608 -- quoted
            order = f"md5(key || {self._selection.seed})"
            self._run(
                f"CREATE OR REPLACE TEMP TABLE {self._sample} AS FROM ({keys}) ORDER BY {order} LIMIT {self._selection.sample}"
            )
            self._delete(self._expected, f"key NOT IN (FROM {self._sample})")
            self._delete("__actual", f"key NOT IN (FROM {self._sample})")
        self._leave_out_expired()
        difference = self._compare_with("__actual")
        ((expected,),) = self._run(f"FROM {self._expected} SELECT count(*)")
        return expected - len(difference.missing), list(self._pair_rows(difference))

    def drop_tables(self) -> None:
        """Free the space of the expected rows."""
        self._run(f"DROP TABLE {self._expected}; DROP TABLE IF EXISTS {self._sample}")

    def find_changed_groups(self) -> set[str]:
        """Run the view again, and return the groups whose rows are no longer the expected ones."""
        self.reference.check_limits(self._view.name)
        self._run(f"CREATE OR REPLACE TEMP TABLE __again AS {self._select(self._view.name)}")
        if self._selection.sample is not None:
            self._delete("__again", f"key NOT IN (FROM {self._sample})")
        self._delete("__again", self._has_expired(self._compared_ms))
        difference = self._compare_with("__again")
        return {row[0] for row in (*difference.missing, *difference.unexpected)}

    def find_ambiguous_groups(self) -> set[str]:
        """Return the groups whose rows depend on the order of the input, because of ties or estimates."""
        groups = set()
        for direction in ("ASC", "DESC"):
            for table in self._view.tables.values():
                self.reference.sort_table(table, direction)
            groups |= self.find_changed_groups()
        return groups

    def _leave_out_expired(self) -> None:
        """Rows that expire during the audit may be there or not. Older ones must be gone."""
        self._compared_ms = self._now_ms() + EXPIRY_TOLERANCE_MS
        may_be_gone = self._has_expired(self._compared_ms)
        must_be_gone = self._has_expired(self._started_ms - EXPIRY_TOLERANCE_MS)
        self._delete(self._expected, may_be_gone)
        self._delete("__actual", f"{may_be_gone} AND NOT {must_be_gone}")

    def _delete(self, relation: str, condition: str) -> None:
        self._run(f"DELETE FROM {relation} WHERE {condition}")  # noqa: S608 (no text of users)

    def _has_expired(self, now_ms: int) -> str:
        """Return the SQL condition that a row of `_select` is beyond the view's retention at a time."""
        view = self._view
        times = (f"value{number}::{one.type}" for number, one in enumerate(view.columns) if one.name == view.time)
        return write_expired_condition(view.layout, next(times, "NULL"), now_ms)

    def _select(self, relation: str) -> str:
        """Return the query for the selected rows. Values without doubles become texts: Python cannot hold all of them."""
        columns = [
            f"{self._label(self._view.key)} AS key",
            f"{self._group} AS row_group",
            f"{self._exact_hash} AS exact",
        ]
        for number, column in enumerate(self._view.columns):
            columns.append(
                f"{self._values[column.name]}{'' if has_doubles(column.type) else '::VARCHAR'} AS value{number}"
            )
        conditions = ["true"]
        if (frozen := self.frozen_rows) is not None:
            conditions.append(f"(epoch_ms(source.{self._values[frozen.column]}) < {frozen.before_ms}) IS NOT true")
        for operator, bound in ((">=", self._selection.begin_ms), ("<", self._selection.end_ms)):
            if bound is not None and self._view.time is not None:
                conditions.append(f"epoch_ms(source.{self._values[self._view.time]}) {operator} {bound}")
        return f"FROM {quote_name(relation)} AS source SELECT {', '.join(columns)} WHERE {' AND '.join(conditions)}"

    def _label(self, names: Collection[str]) -> str:
        parts = [f"{quote_text(name + '=')} || coalesce({self._values[name]}::VARCHAR, 'null')" for name in names]
        return " || ' ' || ".join(parts) or "''"

    def _compare_with(self, relation: str) -> RowDifference:
        """Compare the expected rows with others. Only rows that are not exactly equal reach Python."""
        missing = self._list_surplus(self._expected, relation)
        ((has_same_count,),) = self._run(
            f"SELECT (FROM {self._expected} SELECT count(*)) = (FROM {relation} SELECT count(*))"
        )
        if has_same_count and not missing:
            return RowDifference([], [])
        return compare_rows(missing, self._list_surplus(relation, self._expected))

    def _list_surplus(self, relation: str, other: str) -> list[Row]:
        rows = self._database.sql(f"FROM {relation} EXCEPT ALL FROM {other}").to_arrow_table()
        return list_rows(rows.drop_columns("key"))

    def _pair_rows(self, difference: RowDifference) -> Iterator[ViewDifference]:
        sides: dict[str, tuple[list[Row], list[Row]]] = defaultdict(lambda: ([], []))
        for side, rows in enumerate((difference.missing, difference.unexpected)):
            for group, _, *values in rows:
                sides[group][side].append(values)
        for group in sorted(sides):
            for pair in zip_longest(*sides[group]):
                expected, actual = (dict(zip(self._values, row, strict=True)) if row else None for row in pair)
                yield ViewDifference(group, expected, actual)

    def _run(self, statement: str) -> list[Any]:
        return list(self._database.execute(statement).fetchall())
