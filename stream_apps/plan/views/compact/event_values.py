"""Finds the values of events that later nodes need one by one. Events that agree in all of them can be summarized.

readings JOIN devices USING (device) WHERE state = expected GROUP BY building, t::DATE       device, state and t::DATE

This is part of the compact plan. The values become the groups of a total before the join, each row of which is called a
"summary". An expression is "expanded" once the columns that later nodes compute from the events are replaced by their
definitions. It is "mixed" if it reads both the events and joined rows.
"""

import re
from collections.abc import Iterator

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of
from fluvial.stream_apps.plan.views.infallible import cannot_fail
from fluvial.stream_apps.plan.views.nodes import Map, Node, ViewScan, columns_in, is_time, replace_columns
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    fetch_value,
    find,
    function_of,
    is_subquery,
    parse_expression,
    print_expression,
    reference,
    rewrite,
    rewrite_children,
)
from fluvial.stream_apps.plan.views.traversal import list_nodes

# Columns that are defined by each other can double an expression with each level.
_MAX_DEFINITION_LENGTH = 20_000
# The types whose values name a kind of event, unlike measurements and amounts.
_CATEGORY = re.compile(r"BOOLEAN|VARCHAR|UUID|DATE|U?TINYINT|U?SMALLINT|ENUM\(.*\)", re.DOTALL)
_BUCKET = re.compile(r"\b(date_?trunc|time_bucket|window_start|window_end)\b|AS \"?DATE\b", re.IGNORECASE)
_CALENDAR_UNITS = ("day", "month", "quarter", "year")
_FAILURE = "error('an expression fails for some of these events')"


class NotCompactError(Exception):
    """Summaries would not give the exact result, or there would be one for each event."""


def is_bucket(rows: Node, time: str) -> bool:
    """Return whether an expression over some rows is a time bucket."""
    return any(map(_BUCKET.search, _trace(rows, time)))


def _trace(rows: Node, text: str) -> Iterator[str]:
    """Yield an expression, and those from which the maps up to a node compute its columns."""
    yield text
    sought = columns_in(text)
    for node in reversed(list_nodes(rows)):
        if isinstance(node, ViewScan):
            outputs = (node.view.output_by_name[name] for column, name in node.fields.items() if column in sought)
            yield from _trace(node.view.nodes[-1], " ".join(outputs))
        elif isinstance(node, Map):
            definitions = [definition for column, definition in node.computed.items() if column in sought]
            sought |= columns_in(*definitions)
            yield from definitions


class EventValues:
    """Rewrites the expressions after some ``events``, so that they read one summary for each combination of ``groups``.

    Each ``rewrite_…`` method also adds the groups that its result reads. So callers sometimes discard the result, and only call
    it to keep events with different values in different summaries.

    Attributes:
        groups: by expression over the events, the column of the summaries that has its value.
        requested_groups: the column of a group, for each time that an expression has needed it.
        event_count: the column with the number of events in a summary. It is null where an outer join has found none.
        can_be_missing: whether such a join precedes the expressions that are rewritten from now on.
    """

    def __init__(self, builder: Builder, events: Node) -> None:
        self.builder = builder
        self.events = events
        self.groups: dict[str, str] = {}
        self.requested_groups: list[str] = []
        self.event_count = builder.new_column("BIGINT", "events")
        self.can_be_missing = False
        self._event_columns = set(events.columns)
        # The expression of each later column that reads the events; None if it no longer gives the column's value.
        self._definitions: dict[str, str | None] = {}
        # The groups that the query asks for. It only compares the others with joined rows.
        self._keys: set[str] = set()

    def reads_events(self, text: str) -> bool:
        """Return whether a piece of SQL reads the events, also through later columns."""
        return any(column in self._event_columns or column in self._definitions for column in columns_in(text))

    def is_of_events(self, expression: Tree) -> bool:
        """Return whether an expanded expression reads the events, and nothing else."""
        columns = columns_of(expression)
        return bool(columns) and columns <= self._event_columns

    def is_mixed(self, expression: Tree) -> bool:
        """Return whether an expanded expression reads both the events and other rows."""
        columns = columns_of(expression)
        return bool(columns & self._event_columns) and bool(columns - self._event_columns)

    def find_type(self, expression: Tree) -> str:
        """Return the SQL type of an expression."""
        nulls = ", ".join(f"NULL::{self.builder.types[name]} AS {name}" for name in sorted(columns_of(expression)))
        query = f"FROM (SELECT {nulls or 1}) SELECT {print_expression(expression)}"
        return self.builder.describe([], query)[0][1]

    def define(self, column: str, text: str) -> None:
        """Record a later column that reads the events."""
        self._definitions[column] = self._expand_text(text)

    def pass_outer_join(self) -> None:
        """Record that a join replaces all columns so far with nulls where it finds no match."""
        self.can_be_missing = True
        for column, text in self._definitions.items():
            if text is not None and not self._is_null_for_nulls(text):
                self._definitions[column] = None

    def expand(self, expression: Tree) -> Tree:
        """Return an expression with the definitions in the place of the later columns that read the events."""
        text = self._expand_text(print_expression(expression))
        if text is None:
            raise NotCompactError
        expanded = parse_expression(text)
        if self.reads_events(text) and calls_function(expanded):
            raise NotCompactError
        return self._defer_failures(rewrite(expanded, self._compare_days))

    def rewrite_key(self, expression: Tree) -> Tree:
        """Rewrite a value that a query groups by, joins by or counts. Unlike in `rewrite_value`, its groups may have any type."""
        if function_of(expression) == "row":
            return rewrite_children(expression, self.rewrite_key)
        self._add_keys(expression)
        return self.rewrite_value(expression)

    def divide_by_day(self) -> None:
        """Make the day of the events a group, if they still have their time and no group is a time."""
        times = [column for column in self.events.columns if column in self.builder.event_times]
        if times and not any(is_time(self.builder.types[column]) for column in self.groups.values()):
            self.rewrite_key(parse_expression(f"CAST({times[0]} AS DATE)"))

    def rewrite_condition(self, condition: Tree) -> Tree:
        """Rewrite a condition that matches events with other rows. The two sides of an equality count as keys."""
        if condition["type"] in ("COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM") and self.is_mixed(condition):
            return rewrite_children(condition, self.rewrite_key)
        return self.rewrite_value(condition)

    def rewrite_value(self, expression: Tree) -> Tree:
        """Rewrite an expanded expression so that it reads the summaries. Its parts that read only events become groups."""
        has_inner_names = find(expression, lambda part: part["class"] == "LAMBDA" or is_subquery(part))
        if has_inner_names and self.is_mixed(expression):
            raise NotCompactError
        rewritten: Tree = rewrite(expression, lambda part: self._group_by(part) if self.is_of_events(part) else None)
        return rewritten

    def allow_missing(self, column: str, of_one_event: str) -> str:
        """Return SQL for a column of the summaries that is also right where an outer join has found no events.

        There it has the value that the SQL ``of_one_event`` has for a row of nulls.
        """
        if not self.can_be_missing or self._is_null_for_nulls(of_one_event):
            return column
        return f"CASE WHEN {self.event_count} IS NULL THEN {self._insert_nulls(of_one_event)} ELSE {column} END"

    def check_groups(self) -> None:
        """Raise a `NotCompactError` if about each event would have a summary of its own."""
        key_columns = {key for key in self._keys if key in self._event_columns}
        for text, column in self.groups.items():
            sql_type = self.builder.types[column]
            if sql_type.startswith("TIMESTAMP"):
                is_shared = is_bucket(self.events, text)
            else:
                is_shared = text in self._keys or columns_in(text) <= key_columns or bool(_CATEGORY.fullmatch(sql_type))
            if not is_shared:
                raise NotCompactError
        if any(identity <= self.groups.keys() for identity in self.builder.identities):
            raise NotCompactError

    def _add_keys(self, expression: Tree) -> None:
        """Record the values of the events that an expression can have."""
        choices = []
        if self.is_of_events(expression):
            self._keys.add(print_expression(expression))
        elif expression["class"] == "CASE":
            choices = [*(check["then_expr"] for check in expression["case_checks"]), expression["else_expr"]]
        elif expression["type"] == "OPERATOR_COALESCE":
            choices = expression["children"]
        for choice in choices:
            self._add_keys(choice)

    def _group_by(self, expression: Tree) -> Tree:
        text = print_expression(expression)
        if text not in self.groups:
            self.groups[text] = column_of(expression) or self.builder.new_column(self.find_type(expression), text)
        self.requested_groups.append(self.groups[text])
        column = self.allow_missing(self.groups[text], text)
        return reference(column) if column.isidentifier() else parse_expression(column)

    def _expand_text(self, text: str) -> str | None:
        definitions = {name: self._definitions[name] for name in columns_in(text) if name in self._definitions}
        if None in definitions.values():
            return None
        expanded = replace_columns(text, {name: f"({definition})" for name, definition in definitions.items()})
        return expanded if len(expanded) <= _MAX_DEFINITION_LENGTH else None

    def _compare_days(self, call: Tree) -> Tree | None:
        """Return a ``date_diff`` in whole days or months with the days of the events, in the place of their times."""
        if function_of(call) not in ("date_diff", "datediff") or not self.is_mixed(call):
            return None
        if arguments_of(call)[0].get("literal", {}).get("text", "").lower().removesuffix("s") not in _CALENDAR_UNITS:
            return None

        def truncate(time: Tree) -> Tree:
            is_instant = self.is_of_events(time) and self.find_type(time).startswith("TIMESTAMP")
            return parse_expression(f"date_trunc('day', {print_expression(time)})") if is_instant else time

        return rewrite_children(call, truncate)

    def _defer_failures(self, expression: Tree) -> Tree:
        """Let a part that reads only events fail after the join, and only if its branch is taken.

        In ``CASE WHEN is_numeric THEN text::INT END``, a joined row decides whether the failure of an event counts.
        """

        def defer(part: Tree) -> Tree | None:
            if not self.is_of_events(part):
                return None
            if column_of(part) or cannot_fail(self.builder, self.events, part):
                return part
            text = print_expression(part)
            has_failed = self._group_by(parse_expression(f"try({text} IS NULL) IS NULL"))
            return parse_expression(f"CASE WHEN {print_expression(has_failed)} THEN {_FAILURE} ELSE try({text}) END")

        def defer_in_choice(part: Tree) -> Tree | None:
            is_choice = part["class"] == "CASE" or part["type"] == "OPERATOR_COALESCE"
            if (is_choice or function_of(part) in ("if", "ifnull")) and self.is_mixed(part):
                return rewrite_children(part, defer)
            return None

        deferred: Tree = rewrite(expression, defer_in_choice)
        return deferred

    def _insert_nulls(self, text: str) -> str:
        return replace_columns(text, {name: f"(NULL::{self.builder.types[name]})" for name in columns_in(text)})

    def _is_null_for_nulls(self, text: str) -> bool:
        if calls_function(parse_expression(text)):
            return False
        return bool(fetch_value(f"try(({self._insert_nulls(text)}) IS NULL)"))
