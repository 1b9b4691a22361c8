"""Converts the frozen state of a node for the node that replaces it in an edited view, while `fluvial apply` makes seeds.

A frozen state holds either events or totals. The planner's `Adaptation` has a SQL expression over the stored columns for each
column of the new node, and says which columns lack the expired events. The "meaning" of a stored value is a text that says how it
follows from the events.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

import pyarrow as pa

from fluvial.operations.apply.views.adaptations import Adaptation, name_stored
from fluvial.stream_apps.checkpoints.frozen_states import BEGAN_LATE
from fluvial.stream_apps.checkpoints.snapshots import part_of
from fluvial.stream_apps.plan.views.expiry.contents import describe_contents, explain_inputs, list_stored_columns
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Accumulate, Fold, Leaders, Partial, RunningWindow, Total
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from fluvial.stream_apps.views.nodes.accumulating import AccumulateRunner
from fluvial.stream_apps.views.nodes.folding import WindowAggregateRunner
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.ranking import SOURCE_ID
from fluvial.stream_apps.views.nodes.runner import NodeRunner, RefreshContext
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list
from fluvial.stream_apps.worker.operators.protocol import Arrays

_STORE = re.compile(r"nodes\.node\d+\.store\d")
# The meaning of a sum of deviations ends with this text.
_OF_ZEROS = " OF CAST(0 AS DOUBLE)"


def adapt_state(state: FrozenState, adaptation: Adaptation, arrays: Arrays, workspace: Workspace) -> None:
    """Fill an empty state from the arrays of a stored one."""
    _Adapter(state, adaptation, workspace).fill(arrays)
    state.complete_from = adaptation.complete_from
    state.began_late = BEGAN_LATE in arrays
    lacks = adaptation.lacks
    state.lacking_before = [lacks[one].before_ms if one in lacks else 0 for one in list_stored_columns(state.stateful)]


class _Adapter:
    """Converts the rows of one stored state, and writes them into the stores of a new one."""

    def __init__(self, state: FrozenState, adaptation: Adaptation, workspace: Workspace) -> None:
        self._stateful = state.stateful
        self._node = state.stateful.node
        self._runner = state.runner
        self._adaptation = adaptation
        self._workspace = workspace
        contents = describe_contents(state.stateful)
        assert contents is not None
        self._contents = contents
        self._values = dict(zip(list_stored_columns(state.stateful), contents.values, strict=True))
        self._stored_types = {name_stored(number): one.sql_type for number, one in enumerate(adaptation.source.values)}
        self._types = {**state.stateful.part.types, **self._stored_types, SOURCE_ID: "BIGINT"}

    def fill(self, arrays: Arrays) -> None:
        """Convert the stored arrays, and write the result into the new node."""
        node = self._node
        source = self._adaptation.source
        portions = self._read_stored(arrays)
        if source.has_events:
            inputs = list(explain_inputs(self._stateful, {}))
            events = (self._compute(rows, dict.fromkeys(inputs, "NULL")) for rows in portions)
            if isinstance(node, Fold):  # it only takes the packs of a table
                self._adopt_totals(self._sum_up(node, node.partials, events))
            else:
                _feed(self._runner, events)
            return
        if isinstance(node, RunningWindow):
            output = self._runner.stores[-1]
            defaults = {column: column for column in KEY_COLUMNS} | dict.fromkeys(self._values, "NULL")
            for rows in portions:
                output.write(self._compute(rows, defaults).select(output.schema.names))
            return
        assert isinstance(node, Total)
        neutral_values = self._list_neutral_values()
        totals: Iterator[pa.Table] = (self._compute(rows, neutral_values) for rows in portions)
        if source.has_other_groups(self._contents):
            merges = {column: Partial(value.merge, column) for column, value in self._values.items() if value.merge}
            totals = self._sum_up(node, merges, totals)
        self._adopt_totals(totals)

    def _read_stored(self, arrays: Arrays) -> Iterator[pa.Table]:
        """Yield the rows of the node's input or output. Only the last node of a frozen state stores anything."""
        is_top = isinstance(self._node, Leaders)
        names = [*KEY_COLUMNS, *([SOURCE_ID] if is_top else []), *self._stored_types]
        store = Store(self._workspace, self._workspace.schema_of(names, self._types), is_by_time=False)
        # An empty store has no arrays. Events are in the first one, and totals in the last.
        prefixes = {match[0] for name in arrays if (match := _STORE.match(name))}
        if self._adaptation.source.has_events:
            prefixes = {prefix for prefix in prefixes if prefix.endswith("0")}
        if prefixes:
            store.restore(part_of(max(prefixes), arrays))
        for rows in cut_portions(store.scan()):
            yield with_columns(rows, {ID: rows[SOURCE_ID]}) if is_top else rows

    def _compute(self, rows: pa.Table, defaults: Mapping[str, str]) -> pa.Table:
        """Return rows with some columns. An expression that fails gives null, as its event is left out of the view."""
        expressions = self._adaptation.expressions
        select = {ID: ID, SIGN: SIGN, **defaults}
        select |= {
            column: text if text in self._stored_types else f"try({text})" for column, text in expressions.items()
        }
        return self._select(select, rows)

    def _select(self, select: Mapping[str, str], rows: pa.Table) -> pa.Table:
        return self._workspace.run(f"FROM __input0 SELECT {select_list(select, self._types)}", [rows], self._types)

    def _list_neutral_values(self) -> dict[str, str]:
        """Return the partial results of no events."""
        return {
            column: "0" if value.meaning.startswith("count(") or value.meaning.endswith(_OF_ZEROS) else "NULL"
            for column, value in self._values.items()
        }

    def _sum_up(self, node: Total, partials: Mapping[str, Partial], portions: Iterator[pa.Table]) -> Iterator[pa.Table]:
        """Yield one row with all stored columns for each group of some rows."""
        total = Accumulate(
            kind="total",
            columns=(*node.groups, *partials),
            traits=node.traits,
            select={},
            clauses="",
            accesses=(replace(node.accesses[0], leading=None),),
            groups=node.groups,
            partials=partials,
            can_subtract=False,
        )
        runner = AccumulateRunner(total, self._types, self._workspace, NodeLogicalPartitions(0, constant=0))
        _feed(runner, portions)
        select = self._list_neutral_values() | {column: column for column in total.columns}
        for rows in cut_portions(runner.stores[0].scan()):
            yield self._select(select, rows)

    def _adopt_totals(self, portions: Iterator[pa.Table]) -> None:
        runner = self._runner
        assert isinstance(runner, SummaryRunner | WindowAggregateRunner)
        for totals in portions:
            runner.adopt_totals(totals)


def _feed(runner: NodeRunner, portions: Iterator[pa.Table]) -> None:
    """Let a node process some rows. Failures are ignored, because the view has already reported them."""
    context = RefreshContext(False, False, None, [], can_wait=lambda _: False, read_input=lambda _: None)
    for rows in portions:
        runner.refresh([rows], context)
        while runner.status.is_dirty:
            runner.refresh([None], context)
