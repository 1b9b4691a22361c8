"""Runs a `Fold`: adds new events to the stored partial results of their groups, without DuckDB.

A `Fold` aggregates the events of a table by key and fixed time bucket. Its input has the form that `tables.fold_input` describes.
The runner has a `refresh` of its own. Of `RecomputeRunner`, it uses the store `_output`, and `_replace`, which gives new rows
their ids, stores them, and returns the difference.
"""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Fold
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.mapping import Mapper
from fluvial.stream_apps.views.nodes.partials import fold_partial
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.nodes.runner import Inputs, RefreshContext, RunnerTraits
from fluvial.stream_apps.views.storage.changes import ADDED, Failure, numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import as_array, hash_rows, positions_of
from fluvial.stream_apps.views.storage.pairs import ABSENT
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.fold_input import FoldProjection

# The number of an event's group among those of one refresh.
_GROUP = "__group"


class WindowAggregateRunner(RecomputeRunner):
    """Aggregates events by key and tumbling window, and stores only its output.

    If a row of its input is removed, the row's group starts anew: the same changes add all events that remain in the group.
    """

    _node: Fold
    traits = RunnerTraits(is_aggregate=True, needs_event_order=True)

    def __init__(
        self,
        node: Fold,
        types: Mapping[str, str],
        workspace: Workspace,
        logical_partitions: NodeLogicalPartitions,
        projection: FoldProjection,
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        self._projection = projection
        self._keys = [column for column in node.groups if column != node.bucket]
        self._mapper = None
        if node.mapping is not None:
            mapping = replace(node.mapping, columns=(_GROUP, *node.arguments))
            self._mapper = Mapper(mapping, {**types, _GROUP: "BIGINT"}, workspace)

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        """Apply the consolidated results of the projection, and return the changes of the output."""
        [changes] = inputs
        groups, group_of_change = self._find_groups(changes)
        scopes = numbers_of(groups, SCOPE)
        positions = numbers_of(groups, POSITION)
        old = self._output.read(Regions(scopes, positions, positions).merged())
        is_added = numbers_of(changes, SIGN) == ADDED
        old_rows = self._match_groups(old, groups)
        is_unchanged = np.ones(len(old), np.bool_)  # other groups with the same hash
        is_unchanged[old_rows[old_rows != ABSENT]] = False
        old_rows[group_of_change[~is_added]] = ABSENT
        previous = old.select(list(self._node.partials)).take(pa.array(old_rows, mask=old_rows == ABSENT))
        events = self._read_events(
            take_rows(with_columns(changes, {_GROUP: group_of_change}), is_added), context.failures
        )
        partials = {
            column: fold_partial(partial, as_array(previous[column]), events, numbers_of(events, _GROUP))
            for column, partial in self._node.partials.items()
        }
        new = with_columns(groups, partials)
        results = [take_rows(new, numbers_of(new, next(iter(partials))) > 0)]
        if is_unchanged.any():
            results.append(take_rows(old, is_unchanged).select(new.schema.names))
        return self._select_output(self._replace(old, results))

    def _match_groups(self, old: pa.Table, groups: pa.Table) -> I64:
        """Return the old row of each group, or `ABSENT`."""
        both = pa.concat_tables([old.select(groups.schema.names), groups])
        index = group_equal_rows(both.select(self._keys), numbers_of(both, SCOPE), numbers_of(both, POSITION))
        first_rows = index.first_rows[index.numbers[len(old) :]]
        return np.where(first_rows < len(old), first_rows, ABSENT)

    def _find_groups(self, changes: pa.Table) -> tuple[pa.Table, I64]:
        """Return the groups of some changes with their scopes and positions, and the number of each change's group."""
        fold = self._node
        index, buckets = self._projection.find_groups(changes)
        columns = {column: changes[fold.fields[column]] for column in self._keys}
        columns[fold.bucket] = pa.array(buckets, self._output.schema.field(fold.bucket).type)
        groups = take_rows(pa.table(columns), index.first_rows)
        return self._with_scopes(groups), index.numbers

    def _with_scopes(self, groups: pa.Table) -> pa.Table:
        [access] = self._node.accesses
        return with_columns(groups, {SCOPE: hash_rows(groups, access.scope), POSITION: positions_of(groups, access)})

    def adopt_totals(self, totals: pa.Table) -> None:
        """Store the partial results of groups that the node does not have yet, and pass nothing on."""
        self._replace(self._output.empty, [self._with_scopes(totals)])

    def _read_events(self, changes: pa.Table, failures: list[Failure]) -> pa.Table:
        """Return the group and the arguments of each event that passes the filter."""
        fields = self._node.fields
        if self._mapper is None:
            sources = {_GROUP: _GROUP, **{column: fields[column] for column in self._node.arguments}}
        else:
            sources = {_GROUP: _GROUP, ID: ID, SIGN: SIGN, **fields}
        events = self._projection.list_events(changes, list(sources.values())).rename_columns(list(sources))
        return events if self._mapper is None else self._mapper.apply_in_parts(events, failures)
