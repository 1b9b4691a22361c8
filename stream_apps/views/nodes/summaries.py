"""Nodes whose next output follows from their previous output and the changes, so that they store no input.

A maximum or a top N cannot take a row back. The planner therefore only uses them for rows that nothing but an erasure removes,
and that can be read again from an earlier store in the same partition. A removal makes its scope *stale* until then.
"""

from abc import abstractmethod
from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.nodes.stateful import StatefulNode
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN, Access, Accumulate, Leaders, Reduce
from fluvial.stream_apps.views.storage.changes import (
    REMOVED,
    Failure,
    find_difference,
    has_removals,
    is_among,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of, scopes_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store


class Summary(StatefulNode):
    """A row of ``output`` has changed if one of its columns ``compared`` has."""

    def __init__(self, node: Accumulate | Leaders | Reduce, output: Store, compared: list[str]) -> None:
        [self._access] = node.accesses
        self._columns = [ID, SIGN, *node.columns]
        self._can_subtract = isinstance(node, Accumulate) and node.can_subtract
        self._output = output
        self._compared = compared
        self._stale_scopes: I64 = np.zeros(0, np.int64)
        self.stores = [output]

    @abstractmethod
    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        """Return what becomes of some output rows through changes with sort keys."""

    def _limit_scopes(self, rows: pa.Table, failures: list[Failure]) -> pa.Table:
        """Return the output rows that fit into the memory, and report the others."""
        del failures
        return rows

    def _take_portion(self, changes: pa.Table | None) -> pa.Table | None:
        """Take new changes, and return those to apply now."""
        return changes

    @property
    def is_dirty(self) -> bool:
        return super().is_dirty or bool(len(self._stale_scopes))

    def refresh(self, inputs: Sequence[pa.Table | None], failures: list[Failure], *, is_backlog: bool) -> pa.Table:
        del is_backlog  # no work is worth postponing
        changes = self._take_portion(None if inputs[0] is None else self._with_scopes(inputs[0]))
        if changes is None or not len(changes := self._drop_stale(changes)):
            return self._output.empty.select(self._columns)
        old = self._output.read(Regions.of_rows(numbers_of(changes, SCOPE), numbers_of(changes, POSITION)))
        return self._replace(old, self._limit_scopes(self._combine(old, changes), failures))

    def _with_scopes(self, changes: pa.Table) -> pa.Table:
        # A time among the columns of the scope lets reads skip older segments. Other orders are not stored.
        access = self._access
        positions = positions_of(changes, access if access.position in access.scope else Access())
        return with_columns(changes, {SCOPE: scopes_of(changes, access), POSITION: positions})

    def _drop_stale(self, changes: pa.Table) -> pa.Table:
        if self._can_subtract or not (len(self._stale_scopes) or has_removals(changes)):
            return changes
        scopes = numbers_of(changes, SCOPE)
        self._stale_scopes = np.union1d(self._stale_scopes, scopes[numbers_of(changes, SIGN) == REMOVED])
        return take_rows(changes, ~is_among(scopes, self._stale_scopes))

    @property
    def needs_input(self) -> bool:
        """Whether `recompute_stale` is due."""
        return bool(len(self._stale_scopes)) and not any(self.queues)

    def recompute_stale(self, parts: Iterator[pa.Table], failures: list[Failure]) -> pa.Table:
        """Compute the stale scopes from all rows of the input, and return the changes of the output."""
        new = self._output.empty
        for rows in self._select_stale(parts):
            new = self._limit_scopes(self._combine(new, rows), failures)
        lasts = np.full(len(self._stale_scopes), LAST)
        old = self._output.read(Regions(self._stale_scopes, -lasts, lasts))
        self._stale_scopes = np.zeros(0, np.int64)
        return self._replace(old, new)

    def _select_stale(self, parts: Iterator[pa.Table]) -> Iterator[pa.Table]:
        """Yield the rows of stale scopes. Where these are cut differs between workers, and must not change the output."""
        for rows in map(self._with_scopes, parts):
            if (is_stale := is_among(numbers_of(rows, SCOPE), self._stale_scopes)).any():
                yield take_rows(rows, is_stale)

    def _replace(self, old: pa.Table, new: pa.Table) -> pa.Table:
        changes = find_difference(old, new, self._compared)
        return self._output.write(changes).select(self._columns)

    def state(self) -> State:
        return super().state() | {"stale": self._stale_scopes}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self._stale_scopes = arrays["stale"].copy()
