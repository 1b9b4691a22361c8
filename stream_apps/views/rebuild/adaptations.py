"""Decides how a first step can begin with the frozen state of another one, which an edit of its aggregates has replaced."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from fluvial.stream_apps.checkpoints.frozen_states import rank_completeness
from fluvial.stream_apps.views.plan.expiry.contents import (
    FIELD,
    StepContents,
    Value,
    describe_contents,
    explain_inputs,
    list_stored_columns,
    print_field,
    stores_events,
)
from fluvial.stream_apps.views.plan.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.views.plan.expiry.first_steps import FirstStep
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.expiry.lacking_columns import Lack, LackingColumns, Lacks, combine_lacks
from fluvial.stream_apps.views.plan.nodes import Leaders, Total, columns_in, is_time
from fluvial.stream_apps.views.plan.own_counts import shares_counts

_STORED = "__stored"


@dataclass(frozen=True, slots=True)
class StoredState:
    """What a checkpoint says of a frozen state.

    Attributes:
        lacking_before: for each of its values, the time before which it lacks the events; 0 if it has all.
        complete_from: see `FrozenState`.
    """

    contents: StepContents
    lacking_before: Sequence[int]
    horizon_ms: int
    complete_from: int | None

    def find_lack(self, number: int) -> Lack | None:
        """Return what a value lacks. That ends once the buckets of these events have been dropped."""
        before_ms = self.lacking_before[number] if self.lacking_before else 0
        is_over = bool(self.contents.groups) and (self.complete_from or 0) >= 1000 * before_ms
        return Lack(before_ms, is_new=False) if before_ms and not is_over else None


@dataclass(frozen=True, slots=True)
class Adaptation:
    """How the rows of a stored state become those of a step.

    Attributes:
        expressions: over `name_stored`. Of events, these are the step's inputs; of totals, its stored columns. Others are empty.
        lacks: of the step's stored columns.
        complete_from: see `FrozenState`.
    """

    source: StepContents
    expressions: Mapping[str, str]
    lacks: Lacks
    complete_from: int | None


def name_stored(number: int) -> str:
    """Return the column with a value of the stored state."""
    return f"{_STORED}{number}"


def plan_adaptation(step: FirstStep, stored: StoredState, former_names: Mapping[str, str]) -> Adaptation | None:
    """Return None unless a state has the same events as a step, in groups that it can tell apart."""
    source = stored.contents
    target = describe_contents(step, former_names)
    if target is None or target.selection != source.selection or not _has_same_fields(source, target):
        return None
    if (source.has_events or stored.complete_from is not None) and _list_times(source) != _list_times(target):
        return None
    if source.has_events:
        return _adapt_events(step, stored, explain_inputs(step, former_names))
    has_groups = set(target.groups) <= set(source.groups)
    return _adapt_totals(step, stored, target) if has_groups and not target.has_events else None


def can_lack(step: FirstStep, adaptation: Adaptation) -> bool:
    """Return whether the columns that a step lacks leave the other columns of its view right."""
    return not shares_counts(step.part) and not LackingColumns(step.part, {step.node: adaptation.lacks}).regroups


def _has_same_fields(source: StepContents, target: StepContents) -> bool:
    """A step counts all rows instead of the values of a required column. The expired events may have had nulls."""
    common = source.field_types.keys() & target.field_types.keys()
    has_same_types = all(source.field_types[name] == target.field_types[name] for name in common)
    return has_same_types and common.intersection(target.required_fields) <= set(source.required_fields)


def _list_times(contents: StepContents) -> list[str]:
    types = {value.meaning: value.sql_type for value in contents.values}
    return [group for group in contents.groups if is_time(types[group])]


def _adapt_events(step: FirstStep, stored: StoredState, inputs: Mapping[str, str]) -> Adaptation:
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
    node = step.node
    if isinstance(node, Total) and not stores_events(node):
        lacks = dict(_follow_partials(node, lacks))
    # A state may keep the results of old buckets for other views, but not their events.
    cutoffs = Frontiers(step.plan, {step.scan.table: stored.horizon_ms}, 0).cutoffs.get(node, NodeCutoffs(()))
    dropped_before = None if cutoffs.output is None or isinstance(node, Leaders) else cutoffs.output.time
    complete_from = max(stored.complete_from, dropped_before, key=rank_completeness)
    return Adaptation(stored.contents, expressions, lacks, complete_from)


def _express(meaning: str, values: Sequence[Value]) -> str | None:
    """Return an expression over stored values; None if it reads a field that they lack."""
    numbers = {value.meaning: number for number, value in enumerate(values) if FIELD in value.meaning}
    if meaning in numbers:
        return name_stored(numbers[meaning])
    for known in sorted(numbers, key=len, reverse=True):
        boundary = r"(?<!\w)" if known[0] != "(" else ""
        meaning = re.sub(boundary + re.escape(known), name_stored(numbers[known]), meaning)
    return None if FIELD in meaning or "\n" in meaning else meaning


def _follow_partials(node: Total, inputs: Lacks) -> Iterator[tuple[str, Lack]]:
    for column in list_stored_columns(node):
        partials = (
            node.partials[one] for one in columns_in(column, node.select.get(column, "")) if one in node.partials
        )
        texts = [node.row_values.get(column, column), *(f"{one.argument} {one.condition}" for one in partials)]
        if lack := combine_lacks(inputs[one] for one in columns_in(*texts) if one in inputs):
            yield column, lack


def _adapt_totals(step: FirstStep, stored: StoredState, target: StepContents) -> Adaptation:
    source = stored.contents
    merges_groups = len(target.groups) < len(source.groups)
    # By meaning and type, and then by what they lack: the numbers of the stored values.
    offers: dict[tuple[str, str], dict[Lack | None, int]] = {}
    for number, value in enumerate(source.values):
        if value.merge or not merges_groups or value.meaning in target.groups:
            for meaning in _list_equal_meanings(value.meaning, source):
                offers.setdefault((meaning, value.sql_type), {})[stored.find_lack(number)] = number
    units: dict[str, dict[str, Mapping[Lack | None, int]]] = {}
    for column, value in zip(list_stored_columns(step.node), target.values, strict=True):
        units.setdefault(value.unit or column, {})[column] = offers.get((value.meaning, value.sql_type), {})
    expressions: dict[str, str] = {}
    lacks: dict[str, Lack] = {}
    for unit in units.values():
        common = set.intersection(*map(set, unit.values()))
        lack = min(common, key=lambda one: one.before_ms if one else 0, default=Lack(stored.horizon_ms, is_new=True))
        expressions |= {column: name_stored(numbers[lack]) for column, numbers in unit.items() if common}
        lacks |= dict.fromkeys(unit, lack) if lack else {}
    return Adaptation(source, expressions, lacks, stored.complete_from)


def _list_equal_meanings(meaning: str, source: StepContents) -> list[str]:
    """A count of rows also counts the values of a required column, which may allow null by now."""
    if not meaning.startswith("count(1)"):
        return [meaning]
    return [meaning, *(meaning.replace("1", print_field(name), 1) for name in source.required_fields)]
