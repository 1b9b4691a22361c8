"""Says what the frozen state of a first stateful node holds, in terms of its table.

`fluvial apply` compares the stored description with that of an edited view's node, to take from the old state what fits.

    SELECT meter, avg(power) … WHERE ok        totals of the events with field('ok'), by field('meter'):
                                               count(1), count(field('power')), sum(field('power'))

A "meaning" is the text of an expression in which columns are replaced by the table's fields. Checkpoints store these texts.

An "own filter" is an always-true condition that keeps the partial results of one aggregate apart from equal ones of others.
``old_names`` maps the present name of a renamed column of the table to its previous name.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple, Self

from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.plan.views.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.mergeable import VARIANCES
from fluvial.stream_apps.plan.views.nodes import (
    Accumulate,
    Fold,
    KeptEvents,
    Leaders,
    Map,
    Node,
    Partial,
    Recompute,
    Reduce,
    RunningWindow,
    Scan,
    Total,
    is_time,
)
from fluvial.stream_apps.plan.views.own_counts import OWN_COUNT, print_own_group
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.rules.folds import measure_bucket
from fluvial.stream_apps.plan.views.rules.running_values import EARLIER, list_carried_columns
from fluvial.stream_apps.plan.views.syntax import parse_expression, print_expression
from fluvial.stream_apps.plan.views.totals import BASIC_FUNCTIONS
from fluvial.stream_apps.plan.views.traversal import list_nodes

FIELD = "__field("
# Also at the start of longer names, like that of a merged centre.
_COLUMN = re.compile(r"\b__c\d+")
_OF_BOOLEANS = ("bool_and", "bool_or", "count_if", "countif")
# Separates the meanings that a column has in the branches of a union.
_BRANCH = "\n"
# Precedes each condition of a partial result.
_FILTER = " FILTER "
_ANY_HORIZON_MS = 1_700_000_000_000


class Value(NamedTuple):
    """A stored column.

    Attributes:
        unit: if not empty, it must have got the same events as the others with this text, like the sum and count of a mean.
        merge: the function that combines several of its partial results, if one does.
    """

    meaning: str
    sql_type: str
    unit: str = ""
    merge: str = ""

    def needs_group(self, meaning: str) -> bool:
        """Return whether the aggregate of this column needs the group with a meaning, as a distinct count needs its argument."""
        return print_own_group(meaning) in self.unit


@dataclass(frozen=True, slots=True)
class FrozenContents:
    """What a node stores.

    Attributes:
        has_events: whether it has single events. Otherwise it has the partial results of each group, or its last running totals.
        selection: which events it has. For an aggregate, that only depends on filters.
        groups: the meanings of an aggregate's groups.
        values: its stored columns, apart from those that order the store.
        field_types: the SQL type of each column of the table that it reads.
        required_fields: the names of these columns that are never null.
    """

    has_events: bool
    selection: str
    groups: tuple[str, ...]
    values: tuple[Value, ...]
    field_types: Mapping[str, str]
    required_fields: tuple[str, ...]

    def has_other_groups(self, target: Self) -> bool:
        """Return whether several of its totals may belong to one group of another node."""
        return not set(self.groups) <= set(target.groups)

    def to_json(self) -> str:
        """Return the stored form."""
        return json.dumps(asdict(self), separators=(",", ":"))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Undo `to_json`."""
        stored: dict[str, Any] = json.loads(text)
        stored |= {name: tuple(stored[name]) for name in ("groups", "required_fields")}
        stored["values"] = tuple(Value(*value) for value in stored["values"])
        return cls(**stored)


class _Branch(NamedTuple):
    """The events that reach a node through maps: the clauses that select them, and the meaning of each column."""

    clauses: tuple[str, ...]
    meanings: Mapping[str, str]

    def explain(self, text: str) -> str:
        """Return a piece of SQL with the meanings in the place of its columns."""
        return _COLUMN.sub(lambda column: self.meanings.get(column[0], column[0]), text)


def describe_contents(stateful: FirstStatefulNode, old_names: Mapping[str, str] = {}) -> FrozenContents | None:
    """Return what the frozen state of a node holds; None if only an equal node can use that state."""
    return _describe_contents(stateful, tuple(old_names.items()))


def stores_events(stateful: FirstStatefulNode) -> bool:
    """Return whether a node stores single events. Running totals only do so within a time bucket."""
    if isinstance(stateful.node, RunningWindow):
        frontiers = Frontiers(stateful.plan, {stateful.scan.table: _ANY_HORIZON_MS}, 0)
        cutoff = frontiers.cutoffs.get(stateful.node, NodeCutoffs(())).output
        return cutoff is None or not cutoff.kept_rows
    return not isinstance(stateful.node, Accumulate | Fold | Reduce)


def list_stored_columns(stateful: FirstStatefulNode) -> list[str]:
    """Return the columns that `FrozenContents.values` describes."""
    node = stateful.node
    if stores_events(stateful):
        ranks = node.columns if isinstance(node, Leaders) else ()
        return list(dict.fromkeys([*node.inputs[0].columns, *ranks]))
    if isinstance(node, Accumulate):
        return [*node.groups, *node.partials]
    return [column for column in node.select if _COLUMN.fullmatch(column)]


def explain_inputs(stateful: FirstStatefulNode, old_names: Mapping[str, str]) -> Mapping[str, str]:
    """Return the meaning of each column from which a node computes its rows."""
    branches = _trace_inputs(stateful.part, stateful.node, old_names)
    columns = stateful.node.inputs[0].columns
    if isinstance(stateful.node, Fold):
        columns = (*stateful.node.groups, *stateful.node.arguments)
    return {column: _BRANCH.join(branch.explain(column) for branch in branches) for column in columns}


@lru_cache(1024)
def _describe_contents(stateful: FirstStatefulNode, renames: tuple[tuple[str, str], ...]) -> FrozenContents | None:
    part = stateful.part
    node = stateful.node
    if type(node) is Total and node.event_times:
        cutoffs = Frontiers(stateful.plan, {stateful.scan.table: _ANY_HORIZON_MS}, 0).cutoffs
        if cutoffs.get(node, NodeCutoffs(())).output is None:  # without a bucket, its input is replaced by summaries
            return None
    old_names = dict(renames)
    branches = _trace_inputs(part, node, old_names)
    columns = list_stored_columns(stateful)
    if stores_events(stateful):
        [branch] = branches
        values = [Value(branch.meanings.get(column, "rank"), part.types[column]) for column in columns]
    elif isinstance(node, RunningWindow):
        values = [_describe_running_value(part, node, column, branches[0]) for column in columns]
    else:
        assert isinstance(node, Total)
        values = [_describe_total(part, node, column, branches) for column in columns]
    selections = [" ".join(sorted(branch.clauses)) for branch in branches]
    groups: Sequence[str] = ()
    if isinstance(node, Total) or node.kind == "aggregate":
        groups = node.groups if isinstance(node, Total) else node.accesses[0].scope
    elif isinstance(node, KeptEvents):
        selections.append(node.kind)
    else:
        selections.append(branches[0].explain(_describe_reach(node)))
    if any(map(_COLUMN.search, [*selections, *(value.meaning for value in values)])):
        return None
    scans = [one for one in list_nodes(node) if isinstance(one, Scan)]
    fields = {old_names.get(name, name): (scan, column) for scan in scans for column, name in scan.fields.items()}
    return FrozenContents(
        stores_events(stateful),
        _BRANCH.join(selections),
        tuple(_BRANCH.join(branch.explain(column) for branch in branches) for column in groups),
        tuple(values),
        {name: part.types[column] for name, (_, column) in fields.items()},
        tuple(name for name, (scan, column) in fields.items() if column in scan.traits.not_null),
    )


def _describe_reach(node: Recompute) -> str:
    """Return what decides the events that a window function or a top N still has."""
    access = replace(node.accesses[0], leading=None)
    return f"{node.kind} {node.clauses} {access}" if isinstance(node, Leaders) else f"{node.kind} {access}"


def print_field(name: str) -> str:
    """Return the meaning of a table's column."""
    return f"{FIELD}{quote_text(name)})"


def _trace_inputs(part: PlannedView, node: Recompute, old_names: Mapping[str, str]) -> list[_Branch]:
    if not isinstance(node, Fold):
        return _trace(part, node.inputs[0], old_names)
    [branch] = _trace(part, node.mapping or node.inputs[0], old_names)
    time = part.tables[node.traits.place].time or ""
    bucket = _print_bucket(node.width_us, print_field(old_names.get(time, time)))
    return [_Branch(branch.clauses, {**branch.meanings, node.bucket: bucket})]


def _trace(part: PlannedView, node: Node, old_names: Mapping[str, str]) -> list[_Branch]:
    if isinstance(node, Scan):
        return [_Branch((), {column: print_field(old_names.get(one, one)) for column, one in node.fields.items()})]
    branches = [branch for source in node.inputs for branch in _trace(part, source, old_names)]
    return [_follow_map(part, node, branch) for branch in branches] if isinstance(node, Map) else branches


def _follow_map(part: PlannedView, node: Map, branch: _Branch) -> _Branch:
    meanings = {column: branch.explain(_unify_bucket(part, text)) for column, text in node.computed.items()}
    clauses = [f"WHERE {branch.explain(node.where)}"] if node.where else []
    if node.multiplies:
        clauses += [f"FROM {branch.explain(node.source)}", *(text for text in meanings.values() if "unnest" in text)]
    return _Branch((*branch.clauses, *clauses), {**branch.meanings, **meanings})


def _unify_bucket(part: PlannedView, expression: str) -> str:
    """Write a time bucket as for a `Fold`, which only knows its width."""
    columns = _COLUMN.findall(expression)
    if expression.startswith(("date_trunc(", "time_bucket(")) and len(columns) == 1:
        [time] = columns
        if is_time(part.types[time]) and (width_us := measure_bucket(expression, time, part.types[time])):
            return _print_bucket(width_us, time)
    return expression


def _print_bucket(width_us: int, time: str) -> str:
    return f"time_bucket(to_microseconds({width_us}), {time})"


def _describe_running_value(part: PlannedView, node: RunningWindow, column: str, branch: _Branch) -> Value:
    """Describe a stored column of a running window. The sum and the count of a mean get the same unit."""
    carried = {result: list_carried_columns(node, result) for result in node.calls}
    means = [node.calls[result] for result, columns in carried.items() if column in columns and len(columns) > 1]
    # Only the columns from which the next row continues must be right in the stored rows. So no other may stand for them.
    definition = node.calls.get(column, node.select[column].replace(column + EARLIER, "previous"))
    return Value(branch.explain(definition), part.types[column], branch.explain("".join(means)))


def _describe_total(part: PlannedView, node: Total, column: str, branches: Sequence[_Branch]) -> Value:
    sql_type = part.types[column]
    if column in node.groups:
        return Value(_BRANCH.join(branch.explain(column) for branch in branches), sql_type)
    partial = node.partials.get(column)
    if partial is not None and partial.function in (*BASIC_FUNCTIONS, *_OF_BOOLEANS, *VARIANCES):
        meanings, units = zip(*(_describe_partial(node, partial, branch) for branch in branches), strict=True)
        merge = {"sum": "sum", "min": "min", "max": "max", "count": "sum"}.get(meanings[0].partition("(")[0], "")
        return Value(_BRANCH.join(meanings), sql_type, "".join(units), merge)
    # Its statement defines it, by its value for one event and by the columns that its merge reads.
    merged = node.select[column]
    others = {one: _describe_total(part, node, one, branches) for one in _COLUMN.findall(merged) if one != column}
    merged = _COLUMN.sub(lambda one: others[one[0]].meaning if one[0] in others else "previous", merged)
    of_row = _BRANCH.join(branch.explain(node.row_values.get(column, column)) for branch in branches)
    return Value(f"{merged} OF {of_row}", sql_type, max((value.unit for value in others.values()), default=""))


def _describe_partial(node: Total, partial: Partial, branch: _Branch) -> tuple[str, str]:
    """Return the meaning and the unit of a partial result. The unit consists of its own filters."""
    function = "centre" if partial.function in VARIANCES else partial.function
    argument = partial.argument
    conditions = [partial.condition] if partial.condition else []
    if function in _OF_BOOLEANS:
        function, argument, conditions = "count", "1", [*conditions, argument]
    terms = {term for condition in conditions for term in _split_terms(branch.explain(condition))}
    own_filters = {term for term in terms if OWN_COUNT in term}
    filters = terms - own_filters
    argument = branch.explain(argument)
    if function == "count":  # plans write count(x) in both ways
        filters.add(_print_known(argument))
        filters -= {_print_known(branch.explain(value)) for value in ("1", *node.inputs[0].traits.not_null)}
        argument = "1"
    return _FILTER.join([f"{function}({argument})", *sorted(filters)]), " ".join(sorted(own_filters))


def _print_known(meaning: str) -> str:
    return f"({meaning} IS NOT NULL)"


def assume_required(meaning: str, fields: Sequence[str]) -> str:
    """Return what a partial result means among events in which some fields are never null."""
    for name in fields:
        meaning = meaning.replace(_FILTER + _print_known(print_field(name)), "")
    return meaning


def _split_terms(condition: str) -> list[str]:
    tree = parse_expression(condition)
    return list(map(print_expression, tree["children"] if tree["type"] == "CONJUNCTION_AND" else [tree]))
