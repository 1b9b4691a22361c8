"""Decides how a node of an edited view can begin with the frozen state of the node that it replaces.

If an edit changes a first stateful node, its new columns are expressed in terms of the stored ones. A column for which that is
impossible lacks the expired events. `seeding.adapted_states` carries the result out.

A state holds either events or totals. A "value" is one of its stored columns, and its "meaning" is a text that says how it
follows from the table's fields, so that equal values of two nodes can be matched. A "unit" is a set of values that must cover the
same events. A `Lack` says that a column misses the events before some time; it is "new" if this edit causes it.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from fluvial.stream_apps.checkpoints.frozen_states import rank_completeness
from fluvial.stream_apps.plan.views.expiry.contents import (
    FIELD,
    FrozenContents,
    Value,
    assume_required,
    describe_contents,
    explain_inputs,
    list_stored_columns,
    stores_events,
)
from fluvial.stream_apps.plan.views.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.lacking_columns import Lack, LackingColumns, Lacks, combine_lacks
from fluvial.stream_apps.plan.views.nodes import Leaders, RunningWindow, Total, columns_in, is_time
from fluvial.stream_apps.plan.views.own_counts import shares_counts
from fluvial.stream_apps.plan.views.rules.running_values import find_row_number, list_carried_columns

_STORED = "__stored"
# The stored values that could fill one column of the new node: their indexes, by what they lack.
_Offers = Mapping[Lack | None, int]


@dataclass(frozen=True, slots=True)
class StoredState:
    """The description that a checkpoint has of one frozen state.

    Attributes:
        contents: what each of its stored values means.
        lacking_before: for each of its values, the time in ms before which it lacks the events; 0 if it has all.
        horizon_ms: the time before which the events of its table have expired.
        complete_from: the time in µs from which it has all time buckets; None if it has dropped none.
    """

    contents: FrozenContents
    lacking_before: Sequence[int]
    horizon_ms: int
    complete_from: int | None

    def find_lack(self, number: int) -> Lack | None:
        """Return which events one of its values lacks, unless the buckets of these events have been dropped since."""
        before_ms = self.lacking_before[number] if self.lacking_before else 0
        is_over = bool(self.contents.groups) and (self.complete_from or 0) >= 1000 * before_ms
        return Lack(before_ms, is_new=False) if before_ms and not is_over else None


@dataclass(frozen=True, slots=True)
class Adaptation:
    """How the rows of a stored state become the rows of a node.

    Attributes:
        source: what the values of the stored state mean.
        expressions: SQL over the columns of `name_stored`. If the state has events, this gives the inputs of the node. If it has
            totals, it gives the node's stored columns. A column without an expression begins empty.
        lacks: the events that each stored column of the node lacks.
        complete_from: the time in µs from which the new state has all time buckets; None if it lacks none.
        own_groups: the columns of the node's groups that only single aggregates need; see `own_counts`.
    """

    source: FrozenContents
    expressions: Mapping[str, str]
    lacks: Lacks
    complete_from: int | None
    own_groups: frozenset[str] = frozenset()


def name_stored(number: int) -> str:
    """Return the name under which expressions read one of the values of the stored state."""
    return f"{_STORED}{number}"


def plan_adaptation(
    stateful: FirstStatefulNode, stored: StoredState, old_names: Mapping[str, str]
) -> Adaptation | None:
    """Return how a node can begin with a stored state, or None if it cannot.

    The state must have the same events as the node, in groups from which the groups of the node follow. ``old_names`` has the
    names that the state knows for renamed fields, by their new names.
    """
    source = stored.contents
    target = describe_contents(stateful, old_names)
    if target is None or target.selection != source.selection or not _has_same_fields(source, target):
        return None
    if (source.has_events or stored.complete_from is not None) and _list_times(source) != _list_times(target):
        return None
    if source.has_events:
        return _adapt_events(stateful, stored, explain_inputs(stateful, old_names))
    adaptation = None if target.has_events else _adapt_totals(stateful, stored, target)
    if adaptation is not None and isinstance(stateful.node, RunningWindow):
        return _continue_running(
            stateful.node, replace(adaptation, complete_from=_find_complete_from(stateful, stored))
        )
    return adaptation


def can_lack(stateful: FirstStatefulNode, adaptation: Adaptation) -> bool:
    """Return whether the columns that a node lacks leave the other columns of its view right."""
    lacking = LackingColumns(stateful.part, {stateful.node: adaptation.lacks})
    reaches_wrong_rows = bool(lacking.keys or lacking.groups - adaptation.own_groups)
    return not shares_counts(stateful.part) and not reaches_wrong_rows


def _has_same_fields(source: FrozenContents, target: FrozenContents) -> bool:
    """Return whether the fields that both states read have the same types, and no field has become required.

    A node counts all rows instead of the values of a required column, but the expired events may have had nulls there.
    """
    common = source.field_types.keys() & target.field_types.keys()
    has_same_types = all(source.field_types[name] == target.field_types[name] for name in common)
    return has_same_types and common.intersection(target.required_fields) <= set(source.required_fields)


def _list_times(contents: FrozenContents) -> list[str]:
    types = {value.meaning: value.sql_type for value in contents.values}
    return [group for group in contents.groups if is_time(types[group])]


def _adapt_events(stateful: FirstStatefulNode, stored: StoredState, inputs: Mapping[str, str]) -> Adaptation:
    expressions = {}
    lacks = {}
    for column, meaning in inputs.items():
        expression = _express(meaning, stored.contents.values)
        if expression is None:
            lacks[column] = Lack(stored.horizon_ms, is_new=True)
            continue
        expressions[column] = expression
        numbers = map(int, re.findall(rf"{_STORED}(\d+)", expression))
        if lack := combine_lacks(filter(None, map(stored.find_lack, numbers))):
            lacks[column] = lack
    node = stateful.node
    if isinstance(node, Total) and not stores_events(stateful):
        lacks = dict(_follow_partials(node, list_stored_columns(stateful), lacks))
    return Adaptation(stored.contents, expressions, lacks, _find_complete_from(stateful, stored))


def _continue_running(node: RunningWindow, adaptation: Adaptation) -> Adaptation | None:
    """Return the adaptation of a running window, or None if the stored rows lack their place in it.

    These rows are not published again. So they only need that place, and the values that later rows continue.
    """
    [access] = node.accesses
    if not adaptation.lacks.keys().isdisjoint((*access.scope, access.position, find_row_number(node))):
        return None
    lacks = {}
    for column in node.select:
        if lack := combine_lacks(filter(None, map(adaptation.lacks.get, list_carried_columns(node, column)))):
            lacks[column] = lack
    return replace(adaptation, lacks=lacks)


def _find_complete_from(stateful: FirstStatefulNode, stored: StoredState) -> int | None:
    """Return the time in µs from which a state of events has all time buckets.

    It may keep the results of older buckets for other views, but not their events.
    """
    node = stateful.node
    cutoffs = Frontiers(stateful.plan, {stateful.scan.table: stored.horizon_ms}, 0).cutoffs.get(node, NodeCutoffs(()))
    dropped_before = None if cutoffs.output is None or isinstance(node, Leaders) else cutoffs.output.time
    return max(stored.complete_from, dropped_before, key=rank_completeness)


def _express(meaning: str, values: Sequence[Value]) -> str | None:
    """Return an expression over stored values that has some meaning, or None if that needs a field which they lack."""
    numbers = {value.meaning: number for number, value in enumerate(values) if FIELD in value.meaning}
    if meaning in numbers:
        return name_stored(numbers[meaning])
    for known in sorted(numbers, key=len, reverse=True):
        boundary = r"(?<!\w)" if known[0] != "(" else ""
        meaning = re.sub(boundary + re.escape(known), name_stored(numbers[known]), meaning)
    return None if FIELD in meaning or "\n" in meaning else meaning


def _follow_partials(node: Total, columns: Sequence[str], inputs: Lacks) -> Iterator[tuple[str, Lack]]:
    """Yield the partial results of a total that follow from inputs which lack events, each with what it lacks."""
    for column in columns:
        partials = (
            node.partials[one] for one in columns_in(column, node.select.get(column, "")) if one in node.partials
        )
        texts = [node.row_values.get(column, column), *(f"{one.argument} {one.condition}" for one in partials)]
        if lack := combine_lacks(inputs[one] for one in columns_in(*texts) if one in inputs):
            yield column, lack


def _adapt_totals(stateful: FirstStatefulNode, stored: StoredState, target: FrozenContents) -> Adaptation | None:
    """Return how stored totals give the totals of a node, or None if their groups are too coarse.

    Each column of the node has "offers": the stored values with its meaning. The columns of a unit take offers that lack the
    same events, as few as possible. If there are none, these columns begin empty.
    """
    own_groups = {group for group in target.groups if any(value.needs_group(group) for value in target.values)}
    if not set(target.groups) - own_groups <= set(stored.contents.groups):
        return None
    values = dict(zip(list_stored_columns(stateful), target.values, strict=True))
    offers = {column: _find_offers(value, stored, target) for column, value in values.items()}
    units = defaultdict[str, list[str]](list)
    for column, value in values.items():
        units[value.unit or column].append(column)
    own_columns = frozenset(column for column, value in values.items() if value.meaning in own_groups)
    expressions: dict[str, str] = {}
    lacks: dict[str, Lack] = {}
    for columns in units.values():
        needed_groups = [group for group in own_columns if values[columns[0]].needs_group(values[group].meaning)]
        lack = _choose_lack([offers[column] for column in columns], [offers[group] for group in needed_groups], stored)
        if lack is None or not lack.is_new:
            expressions |= {column: name_stored(offers[column][lack]) for column in columns}
        if lack is not None:
            lacks |= dict.fromkeys(columns, lack)
    return Adaptation(stored.contents, expressions, lacks, stored.complete_from, own_columns)


def _find_offers(needed: Value, stored: StoredState, target: FrozenContents) -> _Offers:
    """Return the stored values that have the meaning and the type of a value of the node."""
    source = stored.contents
    if source.has_other_groups(target) and not needed.merge and needed.meaning not in target.groups:
        return {}
    # A count of rows also counts the values of a required column, which may allow null by now.
    meaning = assume_required(needed.meaning, source.required_fields)
    return {
        stored.find_lack(number): number
        for number, value in enumerate(source.values)
        if value.sql_type == needed.sql_type and assume_required(value.meaning, source.required_fields) == meaning
    }


def _choose_lack(of_values: Sequence[_Offers], of_groups: Sequence[_Offers], stored: StoredState) -> Lack | None:
    """Return the least that the values of a unit can lack together. They must have no event whose own groups are unknown."""
    all_expired = Lack(stored.horizon_ms, is_new=True)
    if not all(of_groups):
        return all_expired
    grouped_from_ms = max((min(map(_find_start_ms, offers)) for offers in of_groups), default=0)
    common_lacks = set.intersection(*map(set, of_values))
    usable_lacks = [lack for lack in common_lacks if _find_start_ms(lack) >= grouped_from_ms]
    return min(usable_lacks, key=_find_start_ms, default=all_expired)


def _find_start_ms(lack: Lack | None) -> int:
    return lack.before_ms if lack else 0
