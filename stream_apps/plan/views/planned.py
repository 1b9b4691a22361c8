"""`PlannedView`, which is all that workers, sinks and commands know about a materialized view.

A view can have several plans, which compute the same rows with different nodes. `Approach` has the choices that lead to each, and
`OtherPlans` makes them on demand. Importing this module loads neither DuckDB nor Arrow.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal, Self

from fluvial.base.formats.division import Division
from fluvial.base.results.layout import ViewLayout
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import restore_names
from fluvial.stream_apps.plan.views.default_layout import derive_layout
from fluvial.stream_apps.plan.views.digests import digest_plan
from fluvial.stream_apps.plan.views.duckdb_version import add_duckdb_version
from fluvial.stream_apps.plan.views.nodes import (
    SHUFFLE,
    ClockFilter,
    Exchange,
    Fold,
    Map,
    Node,
    Recompute,
    Scan,
    ViewScan,
    can_be_scope,
    find_functions,
    freezes_matches,
    is_time,
)
from fluvial.stream_apps.plan.views.placement import adapt_exchange
from fluvial.stream_apps.plan.views.shuffle_schemas import (
    BUNDLE_SCHEMA,
    SHARED_SHUFFLE_SCHEMA,
    SHARED_SHUFFLE_TOPIC,
    SHUFFLE_SUFFIX,
)
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.table_schemas import origin_columns

# A plan that does more work, so that a view which begins after events have expired can keep more of their results.
# "separate": aggregates share few partial results, so that some can include expired events while others lack them.
# "scanning": it scans all views that it reads, so that it can begin with their frozen rows.
Variant = Literal["separate", "scanning"]
_WHOLE_MILLISECONDS = re.compile(r"(date_trunc|time_bucket)\((?![^,]*(micro|us))", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Approach:
    """The choices with which a plan is made. The defaults give the quickest plan, and the others serve a retention.

    Attributes:
        reorders: whether joins may get another order, and subqueries may become joins.
        is_compact: whether events are summarized as early as possible; see `fluvial.stream_apps.plan.views.compact`.
        variant: the `Variant` to plan, if any.
    """

    reorders: bool = True
    is_compact: bool = False
    variant: Variant | None = None


USUAL_APPROACH = Approach()


def _list_no_plans(_variant: Variant | None) -> "Sequence[PlannedView]":
    return ()


@dataclass(frozen=True, slots=True)
class OtherPlans:
    """Functions that list further plans of a view, the preferred ones first. Each call may have to plan the view again.

    Attributes:
        list_compact: returns its compact plans with a variant, or with none, that suit the retention of its tables.
        list_candidates: returns all of its plans that have no variant and suit the retention, so need no expired events.
        list_variants: returns its plans with a variant that suit the retention.
        list_released: returns the plans that earlier releases gave it; see `fluvial.stream_apps.plan.upgrade.released_plans`.
        list_released_variants: returns the plans with a variant that these releases gave it.
    """

    list_compact: "Callable[[Variant | None], Sequence[PlannedView]]" = _list_no_plans
    list_candidates: "Callable[[], Sequence[PlannedView]]" = tuple
    list_variants: "Callable[[], Sequence[PlannedView]]" = tuple
    list_released: "Callable[[], Sequence[PlannedView]]" = tuple
    list_released_variants: "Callable[[], Sequence[PlannedView]]" = tuple


@dataclass(frozen=True, eq=False)
class PlannedView:
    """A view with one plan. It also runs the plans of the views that it reads, so it depends on tables only.

    All plans of a view have the same columns, key, table and result topic. They differ in their nodes, and so in their state.
    A checkpoint names the plan that wrote it by its `digest`, and `as_deployed` finds that plan again.

    Attributes:
        declared: what the user has written.
        upstream: the views that it reads, directly or not. Each follows the views that it reads itself.
        tables: the tables that it reads, by name, with the full names of their topics.
        result_topic: the topic to which workers publish its rows.
        columns: the columns of its result.
        key: the columns by which its rows are looked up, apart from ``time``. Several rows may have the same values.
        time: the column by which its rows are ordered in time, if there is one.
        nodes: the operations of its plan. Each follows its inputs, and the last one has the result.
        outline_nodes: the nodes of its `outline`.
        outputs: the generated name, such as ``__c7``, that the last node has for each of ``columns``.
        types: the SQL type of each column of the nodes.
        labels: what people would call each column of the nodes; see `describe_column`.
        event_times: the time field of the topic of each table.
        alert_columns: for an alert, the columns of the last node with its key as a text, its time in ms, its value and its bound.
        place_columns: the column of the last node that numbers the rows of a top N, if its table stores that.
        declared_layout: the layout that its options ask for, if it has any such option.
        layout_without_option: for ``on_expiry = 'keep'``, the layout that it has without that option, and so keeps.
        special_cases: the parts of its query whose direct translation would be wrong, imprecise or slow.
        combined_totals: the columns of totals before a join, where one aggregate is computed from several of them.
        variant: the variant that has made a difference to this plan, if any.
        division: the division whose topics it uses.
        other_plans: how to get its other plans. Only the views of a catalog have any.
    """

    declared: View
    upstream: tuple[View, ...]
    tables: Mapping[str, SqlTable]
    result_topic: str
    columns: tuple[SqlColumn, ...]
    key: tuple[str, ...]
    time: str | None
    nodes: tuple[Node, ...]
    outline_nodes: tuple[Node, ...]
    outputs: tuple[str, ...]
    types: Mapping[str, str]
    labels: Mapping[str, str]
    event_times: Mapping[str, str] = field(default_factory=dict)
    alert_columns: tuple[str, ...] = ()
    place_columns: tuple[str, ...] = ()
    declared_layout: ViewLayout | None = None
    layout_without_option: ViewLayout | None = None
    special_cases: frozenset[SpecialCase] = frozenset()
    combined_totals: frozenset[str] = frozenset()
    variant: Variant | None = None
    division: Division = field(default_factory=Division)
    other_plans: OtherPlans = field(default_factory=OtherPlans)

    @cached_property
    def name(self) -> str:
        """The name of the view and of its table."""
        return self.declared.name

    def with_division(self, division: Division) -> Self:
        """Return the view with the topics of a division. Its nodes and its digests stay the same."""
        if division == self.division:
            return self
        tables = {name: replace(table, division=division) for name, table in self.tables.items()}
        return replace(self, division=division, tables=tables)

    @cached_property
    def outline(self) -> "PlannedView":
        """The view with the direct translation of its query, which is the same for all of its plans and never runs.

        It includes the queries of the views that it reads. See `fluvial.stream_apps.plan.views.outline`.
        """
        return self if self.nodes == self.outline_nodes else replace(self, nodes=self.outline_nodes)

    @cached_property
    def compact(self) -> "PlannedView":
        """The view with the plan that keeps the fewest events. That is this one if no other can keep fewer."""
        return next(iter(self._adopt(self.other_plans.list_compact(self.variant))), self)

    @cached_property
    def candidate_plans(self) -> "tuple[PlannedView, ...]":
        """The view with the plan of each `Approach` that has no variant."""
        return self._adopt(self.other_plans.list_candidates())

    @cached_property
    def variant_plans(self) -> "tuple[PlannedView, ...]":
        """The view with each plan that has a `Variant`."""
        return self._adopt(self.other_plans.list_variants())

    @cached_property
    def released_plans(self) -> "tuple[PlannedView, ...]":
        """The view with each plan of an earlier release that workers may continue, the newest first."""
        return self._adopt(self.other_plans.list_released())

    @cached_property
    def released_variant_plans(self) -> "tuple[PlannedView, ...]":
        """The view with each plan of an earlier release that has a `Variant`."""
        return self._adopt(self.other_plans.list_released_variants())

    def _adopt(self, plans: "Iterable[PlannedView]") -> "tuple[PlannedView, ...]":
        """Return other plans of the view with the event times, the ``other_plans`` and the division of this plan."""
        return tuple(
            self
            if plan.nodes == self.nodes and plan.digest == self.digest
            else replace(plan, event_times=self.event_times, other_plans=self.other_plans).with_division(self.division)
            for plan in plans
        )

    def list_deployable_plans(self) -> "Iterator[PlannedView]":
        """Yield the view with each plan that workers may continue. A plan is only made when the iteration reaches it."""
        yield self
        yield from self.candidate_plans
        yield from self.released_plans
        yield from self.variant_plans
        yield from self.released_variant_plans

    def as_deployed(self, digests: Collection[str]) -> "PlannedView":
        """Return the view with the plan that has one of some stored digests, or else with this plan."""
        plans = self.list_deployable_plans() if any(digests) else ()
        return next((plan for plan in plans if any(map(plan.matches, digests))), self)

    def can_continue(self, stored_digest: str) -> bool:
        """Return whether any of its plans has a stored digest."""
        return self.as_deployed([stored_digest]).matches(stored_digest)

    def matches(self, stored_digest: str) -> bool:
        """Return whether a checkpoint or a rebuild with a digest belongs to this plan."""
        return stored_digest in list_stored_forms(self.digest)

    @property
    def has_former_text(self) -> bool:
        """Whether earlier releases expanded its query, or that of a view it reads, with another order of rows."""
        return any(view.former_text for view in (*self.upstream, self.declared))

    @property
    def has_expiring_input(self) -> bool:
        """Whether any of its tables has a retention."""
        return any(table.retention_ms for table in self.tables.values())

    @property
    def has_joins(self) -> bool:
        """Whether one of its own nodes keeps the rows of several inputs, as for a join, a subquery or ``EXCEPT``."""
        return any(isinstance(node, Recompute) and len(node.inputs) > 1 for node in self.nodes)

    def count_whole_queries(self) -> int:
        """Return how many of its own nodes run a whole query, because that could not be divided into steps."""
        return sum(isinstance(node, Recompute) and node.fallback is not None for node in self.nodes)

    @property
    def result_columns(self) -> tuple[str, ...]:
        """All columns of the last node that workers publish."""
        return (*self.outputs, *self.alert_columns, *self.place_columns)

    @cached_property
    def output_by_name(self) -> dict[str, str]:
        """The column of the last node for each of ``columns``."""
        return {column.name: output for column, output in zip(self.columns, self.outputs, strict=True)}

    @cached_property
    def layout(self) -> ViewLayout:
        """How its table and its result topic store its rows."""
        return self.layout_without_option or derive_layout(self)

    @cached_property
    def unique_key(self) -> tuple[str, ...] | None:
        """The columns whose values identify a row and decide its task; None if there are none. A single row needs no column.

        Their order follows its table as far as possible, because an edit may reorder the query.
        """
        traits = self.nodes[-1].traits
        # The versions of two tasks cannot be compared, so only one may ever write a row.
        deciding_outputs = self._find_deciding_outputs()
        if not traits.is_unique_by(self.outputs) or deciding_outputs is None:
            return None
        key_outputs = [*traits.key, *deciding_outputs]
        if not all(can_be_scope(self.types[output]) for output in key_outputs):
            return None
        stored_names = [name for name in self.layout.identifying_columns if name in self.output_by_name]
        names = {self.output_by_name[name]: name for name in reversed([*stored_names, *self.output_by_name])}
        key = [names[output] for output in key_outputs]
        return tuple(dict.fromkeys([*(name for name in stored_names if name in key), *key]))

    def _find_deciding_outputs(self) -> tuple[str, ...] | None:
        """Return the result columns that, with a row's key, decide its task; None if its columns do not tell the task."""
        traits = self.nodes[-1].traits
        if traits.partitioning is None:
            return () if traits.place != SHUFFLE and self.tables[traits.place].primary_key else None
        if set(traits.partitioning) <= set(traits.key):
            return ()
        deciding_outputs = traits.partitioning
        if self.declared.alert:  # it is repartitioned by a text of these
            deciding_outputs = tuple(self.output_by_name[name] for name in self.key)
        return deciding_outputs if set(deciding_outputs) <= set(self.outputs) else None

    @cached_property
    def id_key(self) -> tuple[str, ...] | None:
        """The `unique_key`, if the ids of the published rows are derived from it, and so stay the same after an edit.

        If this is None, the view publishes the ids of its last node. In a top N, each of these ids stands for a rank.
        """
        return None if self.layout.placed_columns else self.unique_key

    @cached_property
    def publishes_partitions(self) -> bool:
        """Whether its published rows have their logical partitions, and not 0.

        A reader that begins with frozen rows must put them where the producers of a table would. Only these numbers tell that.
        """
        traits = self.nodes[-1].traits
        if self.id_key is None or traits.partitioning is None:
            return True
        can_freeze = self.time is not None or any(is_time(self.layout.sql_types[name]) for name in self.id_key)
        return can_freeze and traits.place != SHUFFLE

    @cached_property
    def has_microsecond_ids(self) -> bool:
        """Whether its published ids continue the order of its table, which ends with a timestamp of whole milliseconds."""
        layout = self.layout
        if layout.placed_columns or not layout.sort_order:
            return False
        name, _ = layout.sort_order[-1]
        is_bucket = any(_computes_bucket(node, self.output_by_name[name]) for node in self.outline_nodes)
        return layout.cql_types[name] == "timestamp" and not is_bucket

    @property
    def scanned_views(self) -> "list[PlannedView]":
        """The views whose changes its own nodes take, each with the plan that it expects of them."""
        return [node.view for node in self.nodes if isinstance(node, ViewScan)]

    @cached_property
    def parts(self) -> "tuple[PlannedView, ...]":
        """The views whose nodes it runs. Each follows the views that it scans, and the last one is this view."""
        parts = {part.name: part for view in self.scanned_views for part in view.parts}
        return (*(part.with_division(self.division) for part in parts.values()), self)

    @property
    def has_shared_shuffle(self) -> bool:
        """Whether it uses the shuffle topic of all views, and can share work with them. Only some released plans do not."""
        return True

    @property
    def shuffle_topic(self) -> str:
        """The topic through which all of its exchanges go. It exists only if it is among `topics`."""
        prefix = self.result_topic.removesuffix(f"fluvial.{self.name}")
        return self.division.name_shuffle_topic(prefix + SHARED_SHUFFLE_TOPIC)

    @property
    def own_shuffle_topic(self) -> str:
        """The private shuffle topic of its oldest released plans. It can exist until a rebuild has ended such a plan."""
        return self.division.name_shuffle_topic(self.result_topic + SHUFFLE_SUFFIX)

    @property
    def sends_bundles(self) -> bool:
        """Whether a record of `shuffle_topic` has the messages of several views."""
        return self.has_shared_shuffle and self.division.is_routed

    @property
    def shuffle_schema(self) -> dict[str, Any]:
        """The Avro schema of `shuffle_topic`."""
        return BUNDLE_SCHEMA if self.sends_bundles else SHARED_SHUFFLE_SCHEMA

    @cached_property
    def topics(self) -> dict[str, str]:
        """The topics in whose partitions its nodes run, by place."""
        places = dict.fromkeys(node.traits.place for part in self.parts for node in part.nodes)
        return {place: self.shuffle_topic if place == SHUFFLE else self.tables[place].task_topic for place in places}

    @cached_property
    def exchanges(self) -> dict[int, Exchange]:
        """The exchanges among its nodes, by their numbers, with the keys and columns that senders use."""
        numbered = enumerate(self.nodes)
        return {number: adapt_exchange(self, node) for number, node in numbered if isinstance(node, Exchange)}

    @property
    def table_topics(self) -> dict[str, str]:
        """The topics of its tables, by the names of these."""
        return {place: topic for place, topic in self.topics.items() if place != SHUFFLE}

    @cached_property
    def has_clock(self) -> bool:
        """Whether its rows change as time passes."""
        return any(isinstance(node, ClockFilter) for part in self.parts for node in part.nodes)

    @cached_property
    def has_frozen_joins(self) -> bool:
        """Whether expired events keep their matches in one of its joins, or in those of the views that it scans."""
        return any(freezes_matches(node) for part in self.parts for node in part.nodes)

    @cached_property
    def stored_function_names(self) -> list[str]:
        """The stored names of the Python functions that it calls, also through the views that it scans."""
        return sorted({name for part in self.parts for node in part.nodes for name in find_functions(node)})

    @property
    def has_barriers(self) -> bool:
        """Whether its epochs span several partitions of tables."""
        return len(self.parts) > 1 or self.has_clock or (SHUFFLE in self.topics and len(self.topics) > 1)

    @property
    def has_transient_rows(self) -> bool:
        """Whether its nodes can have rows in the middle of an epoch that follow from no prefix of the input."""
        return self.nodes[-1].traits.is_changing and any(isinstance(node, Recompute | ViewScan) for node in self.nodes)

    @cached_property
    def batches_backlogs(self) -> bool:
        """Whether any of its nodes puts off work that the next records of a backlog would make it repeat."""
        return any(isinstance(node, Recompute) and node.batches_backlogs for part in self.parts for node in part.nodes)

    @cached_property
    def uses_fast_paths(self) -> bool:
        """Whether its input and its output may take the fast paths too; see `Recompute.uses_fast_paths`."""
        return any(isinstance(node, Recompute) and node.uses_fast_paths for part in self.parts for node in part.nodes)

    @cached_property
    def route(self) -> list[str]:
        """The topics in the order in which changes pass them. The shuffle topic recurs for each exchange of the longest way.

        The way through the outline counts too, for callers that have another plan than the deployed one.
        """
        exchanges: dict[Node, int] = {}
        for node in (node for part in (*self.parts, self.outline) for node in part.nodes):
            exchanges[node] = isinstance(node, Exchange) + max((exchanges[one] for one in node.sources), default=0)
        return [*self.table_topics.values(), *[self.shuffle_topic] * max(exchanges.values())]

    def needs_keys_together(self, table_name: str) -> bool:
        """Return whether its rows are wrong if a record key of a table has records in several partitions."""
        own = [node for node in self.outline_nodes if isinstance(node, Recompute) and node.traits.place == table_name]
        return bool(self.tables[table_name].primary_key) or any(
            one.traits.partitioning and set(one.traits.partitioning) <= set(access.scope)
            for node in own
            for one, access in zip(node.inputs, node.accesses, strict=True)
        )

    def fields_of(self, table_name: str) -> list[str]:
        """Return the columns of a table that it reads, or needs in order to tell rows apart and to erase them."""
        table = self.tables[table_name]
        names = {table.key, table.deleted, *table.identity_columns, *table.primary_key, *table.version}
        if table.has_expiring_rows:
            names.add(table.time)
        for node in (node for part in self.parts for node in part.nodes):
            if isinstance(node, Scan) and node.table == table_name:
                names.update(node.fields.values())
        return [column.name for column in table.columns if column.name in names]

    def fold_of(self, place: str) -> Fold | None:
        """Return the `Fold` that totals a table in compiled loops, if there is one. No other node reads that table then."""
        return next((node for node in self.nodes if isinstance(node, Fold) and node.traits.place == place), None)

    def describe_column(self, sql: str) -> str:
        """Return a column or an expression of the nodes in the user's words."""
        text = re.sub(r"\b__c\d+\b", lambda match: self.describe_column(self.labels.get(match[0], "?")), sql)
        return restore_names(text)

    @cached_property
    def digest(self) -> str:
        """The name of this plan in checkpoints. It covers the `plan_digest`, the options of its table and DuckDB's version."""
        digest = self.plan_digest
        if layout := self.declared_layout:
            digest = digest_plan([digest, layout.partition_key, layout.clustering_order, layout.order], {})
        if self.declared.retention_ms:  # only a rebuild gives stored rows another time to live
            digest = digest_plan([digest, self.declared.retention_ms], {})
        if self.has_microsecond_ids:
            digest = digest_plan([digest, "microsecond ids"], {})
        return add_duckdb_version(digest)

    @cached_property
    def plan_digest(self) -> str:
        """A digest of all that its readers depend on. Formatting, comments and unread columns have no influence."""
        tables = [
            (t.name, t.key, t.time, t.identity, t.primary_key, t.version or origin_columns(t), t.deleted)
            for t in self.tables.values()
        ]
        fields = {name: self.fields_of(name) for name in self.tables}
        stored = [
            (table.name, column.name, column.type)
            for table in self.tables.values()
            for column in table.columns
            if column.name in fields[table.name]
        ]
        edges = [[self.nodes.index(one) for one in node.inputs] for node in self.nodes]
        plan = (self.nodes, edges, self.outputs, self.columns, self.key, self.time, tables, stored)
        parts: list[object] = [plan, self.declared.alert] if self.declared.alert else [plan]
        parts += self._list_digest_tags()
        # Their scans give other ids, and have frozen states.
        parts += [["expiring rows", table.name] for table in self.tables.values() if table.has_expiring_rows]
        if self.id_key is not None:  # it also decides the order in which its readers get a large epoch
            parts += ["ids by key", [self.output_by_name[name] for name in self.id_key], self.publishes_partitions]
        return digest_plan(parts, self.types)

    def _list_digest_tags(self) -> list[str]:
        """Return the words that tell this plan from released ones with the same nodes, which run differently."""
        return ["epochs", "sharing"]


def _computes_bucket(node: Node, column: str) -> bool:
    """Return whether a node computes a column as the start of a time bucket, in whole milliseconds."""
    if isinstance(node, Fold):
        return node.bucket == column and node.width_us % 1000 == 0
    return isinstance(node, Map) and _WHOLE_MILLISECONDS.match(node.computed.get(column, "")) is not None
