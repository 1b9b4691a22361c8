"""A planned view, and the layout of its table. Importing this loads neither DuckDB nor Arrow."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

from fluvial.base.formats.division import Division
from fluvial.base.results.layout import RESERVED_PREFIX, ViewLayout
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import restore_names
from fluvial.stream_apps.plan.views.digests import digest_plan
from fluvial.stream_apps.plan.views.duckdb_version import add_duckdb_version
from fluvial.stream_apps.plan.views.faults import PlanFault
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
from fluvial.stream_apps.plan.views.table_schemas import origin_columns

# Further plans from version 6 on, for a view that begins after events have expired.
# "separate": its aggregates share as little as possible, so that some can have these events while others lack them.
# "scanning": it scans all views that it reads, so that it can begin with their frozen rows.
Variant = Literal["separate", "scanning"]
# Readers ask for each shard of a time bucket, but scan a table without buckets.
SHARDS_PER_BUCKET = 16
SHARDS_PER_TABLE = 4096
# So many parts of the greatest length fit into a partition key.
MAX_KEY_COLUMNS = 60
_HOURS_OR_LONGER = re.compile(r"(date_trunc|time_bucket)\([^,]*(hour|day|week|month|quarter|year)", re.IGNORECASE)
_WHOLE_MILLISECONDS = re.compile(r"(date_trunc|time_bucket)\((?![^,]*(micro|us))", re.IGNORECASE)
SHUFFLE_SUFFIX = ".shuffle"
# A record of that topic has changed rows for one `Exchange`. Its sender, offset and sequence tell a repeated record.
SHUFFLE_SCHEMA: dict[str, Any] = {
    "type": "record",
    "name": "ShuffledRows",
    "namespace": "fluvial",
    "fields": [
        {
            "name": "event_time",
            "type": {"type": "long", "logicalType": "timestamp-millis"},
            "doc": "When it was computed.",
        },
        {"name": "generation", "type": "long"},
        {"name": "node", "type": "int", "doc": "The number of the exchange in the view's plan."},
        {"name": "sender", "type": "int", "doc": "The partition that has computed the rows."},
        {"name": "sender_offset", "type": "long"},
        {"name": "sequence", "type": "long"},
        {"name": "rows", "type": "bytes", "doc": "A piece of an Arrow stream."},
        {"name": "is_last", "type": "boolean", "doc": "Whether this piece completes the stream."},
    ],
}
SHARED_SHUFFLE_TOPIC = "fluvial.all-views.shuffle"
SHARED_SHUFFLE_SCHEMA = SHUFFLE_SCHEMA | {
    "name": "SharedShuffledRows",
    "fields": [
        *(one for one in SHUFFLE_SCHEMA["fields"] if one["name"] != "generation"),
        {"name": "part", "type": "string", "doc": "The view whose plan has the exchange."},
        {"name": "recipients", "type": "string", "doc": "The views that read it, as in hours@0,days@2."},
    ],
}
BUNDLE_SCHEMA = SHUFFLE_SCHEMA | {
    "name": "ShuffledBundle",
    "fields": [
        *(one for one in SHUFFLE_SCHEMA["fields"] if one["name"] in ("event_time", "sender", "sender_offset")),
        {"name": "format", "type": "int"},
        {"name": "addresses", "type": "string", "doc": "Lines of a part and its recipients: hours hours@0,days@2."},
        {"name": "pieces", "type": "bytes", "doc": "Barriers and pieces of Arrow streams, each after a header."},
    ],
}


@dataclass(frozen=True, eq=False)
class PlannedView:
    """A view and its plan. It runs the plans of the views that it reads too, so it depends on tables only.

    Attributes:
        declared: what the user has written.
        upstream: the views that it reads, each after those that it reads itself.
        tables: the tables that it reads, by name, with the full names of their topics.
        columns: those of its result.
        key: the columns by which its rows are looked up, apart from ``time``. Several rows may have the same values.
        time: the column by which they are ordered in time, if there is one.
        nodes: each after its inputs. The last one has the result.
        outputs: for each of ``columns``, that of the last node.
        types: the SQL type of each column of the nodes.
        labels: what people would call each; see `describe_column`.
        event_times: the time field of the topic of each table.
        alert_columns: of an alert, those of the last node with its key as a text, its time in ms, its value and its bound.
        version: that of the planner which has made ``nodes``; see `fluvial.stream_apps.plan.views.versions`.
        earlier_plans: its ``nodes`` in the earlier versions, by version.
        compact_nodes: its ``nodes`` in the `compact` plan of its version, if that is another one.
        earlier_compact_plans: its ``compact_nodes`` in the earlier versions, by version.
        combined_totals: see `Builder`.
        oldest_version: the plans before it do not suit the retention of its tables, so workers do not continue them.
        faults: those of its plans before version 4. Without any, it skips that version.
        declared_layout: the one that its options ask for, if it has any of these.
        former_layout: the one that it has without its ``on_expiry``, which must not replace its table.
        place_columns: that of the last node with the `PLACE` of a row, if its table has one.
        division: the one whose topics it uses.
        variant: that of its plan, if any.
        plan_variants: returns itself with each variant that gives another plan. That takes as long as its first planning.
    """

    declared: View
    upstream: tuple[View, ...]
    tables: Mapping[str, SqlTable]
    result_topic: str
    columns: tuple[SqlColumn, ...]
    key: tuple[str, ...]
    time: str | None
    nodes: tuple[Node, ...]
    outputs: tuple[str, ...]
    types: Mapping[str, str]
    labels: Mapping[str, str]
    event_times: Mapping[str, str] = field(default_factory=dict)
    alert_columns: tuple[str, ...] = ()
    version: int = 1
    earlier_plans: Mapping[int, tuple[Node, ...]] = field(default_factory=dict)
    compact_nodes: tuple[Node, ...] = ()
    earlier_compact_plans: Mapping[int, tuple[Node, ...]] = field(default_factory=dict)
    combined_totals: frozenset[str] = frozenset()
    oldest_version: int = 1
    faults: frozenset[PlanFault] = frozenset()
    declared_layout: ViewLayout | None = None
    former_layout: ViewLayout | None = None
    place_columns: tuple[str, ...] = ()
    division: Division = field(default_factory=Division)
    variant: Variant | None = None
    plan_variants: "Callable[[], Sequence[PlannedView]]" = tuple

    @cached_property
    def name(self) -> str:
        """The name of the view and of its table."""
        return self.declared.name

    @cached_property
    def versions(self) -> "tuple[PlannedView, ...]":
        """Itself with the plan of each version, the oldest first."""
        if not self.earlier_plans:
            return (self,)
        *plans, (version, nodes) = self.earlier_plans.items()
        previous = replace(self, version=version, nodes=nodes, earlier_plans=dict(plans))
        if self.version == 6 and self.has_former_text:
            previous = replace(
                previous, declared=self.declared.former, upstream=tuple(view.former for view in self.upstream)
            )
        return (*replace(previous, compact_nodes=(), oldest_version=1).versions, self)

    @cached_property
    def compact(self) -> "PlannedView":
        """Itself with the plan that keeps the fewest events; see `fluvial.stream_apps.plan.views.compact`."""
        if not self.compact_nodes:
            return self
        earlier_plans = {**self.earlier_plans, **self.earlier_compact_plans}
        return replace(self, nodes=self.compact_nodes, compact_nodes=(), earlier_plans=earlier_plans)

    @cached_property
    def deployable_plans(self) -> "tuple[PlannedView, ...]":
        """Itself with each plan that workers may continue. The preferred ones come last."""
        plans = []
        for view in (view for view in self.versions if view.version >= self.oldest_version):
            if self.compact_nodes and view.version in (*self.earlier_compact_plans, self.version):
                plans.append(self.compact.in_version(view.version))
            plans.append(view)
        return tuple(plans)

    @property
    def has_former_text(self) -> bool:
        """Whether its versions before 6 sort the items of a list by their values, also in the views that it reads."""
        return any(view.former_text for view in (*self.upstream, self.declared))

    @cached_property
    def variant_plans(self) -> "tuple[PlannedView, ...]":
        """Itself with the plan of each `Variant`."""
        plans = (replace(plan, event_times=self.event_times) for plan in self.plan_variants())
        return tuple(plan.with_division(self.division) for plan in plans)

    def with_plan(self, version: int, nodes: tuple[Node, ...]) -> "PlannedView":
        """Return itself with the plan of a later version."""
        return replace(
            self, version=version, nodes=nodes, earlier_plans={**self.earlier_plans, self.version: self.nodes}
        )

    def with_plans(self, version: int, nodes: tuple[Node, ...], compact_nodes: tuple[Node, ...]) -> "PlannedView":
        """Return itself with the regular and the compact plan of a later version."""
        former_compact_plan = {self.version: self.compact_nodes} if self.compact_nodes else {}
        return replace(
            self.with_plan(version, nodes),
            compact_nodes=compact_nodes,
            earlier_compact_plans={**self.earlier_compact_plans, **former_compact_plan},
        )

    def with_division(self, division: Division) -> "PlannedView":
        """Return itself with the topics of a division. Its nodes and its digests stay."""
        if division == self.division:
            return self
        tables = {name: replace(table, division=division) for name, table in self.tables.items()}
        return replace(self, division=division, tables=tables)

    def in_version(self, version: int) -> "PlannedView":
        """Return itself with its newest plan up to a version."""
        return next(view for view in reversed(self.versions) if view.version <= version)

    @property
    def original(self) -> "PlannedView":
        """Itself with its first plan, which decides all that must not depend on the version."""
        return self.versions[0]

    @property
    def has_improved_plan(self) -> bool:
        """Whether versions 2 to 4 give it other steps than version 1."""
        return replace(self.in_version(4), version=1).digest != self.original.digest

    @property
    def digests(self) -> set[str]:
        """The digests of the states from which workers can continue."""
        return {digest for version in self.deployable_plans for digest in list_stored_forms(version.digest)}

    def as_deployed(self, digests: Collection[str]) -> "PlannedView":
        """Return the newest version that has one of some stored digests; itself if none has."""

        def find(plans: Iterable[PlannedView]) -> PlannedView | None:
            return next((plan for plan in plans if any(map(plan.matches, digests))), None)

        return find(reversed(self.deployable_plans)) or (find(self.variant_plans) if any(digests) else None) or self

    def can_continue(self, stored_digest: str) -> bool:
        """Return whether one of its plans has a digest."""
        return self.as_deployed([stored_digest]).matches(stored_digest)

    def matches(self, stored_digest: str) -> bool:
        """Return whether a checkpoint or rebuild with a digest is of this version."""
        return stored_digest in list_stored_forms(self.digest)

    @cached_property
    def output_by_name(self) -> dict[str, str]:
        """The column of the last node for each of ``columns``."""
        return {column.name: output for column, output in zip(self.columns, self.outputs, strict=True)}

    @cached_property
    def layout(self) -> ViewLayout:
        """How its table and result topic store its rows."""
        return self.former_layout or derive_layout(self.original)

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
        """Return the outputs that decide the task of a row, together with its key. Before version 8, only that key may."""
        traits = self.nodes[-1].traits
        if traits.partitioning is None:
            return () if traits.place != SHUFFLE and self.tables[traits.place].primary_key else None
        if set(traits.partitioning) <= set(traits.key):
            return ()
        deciding_outputs = traits.partitioning
        if self.declared.alert:  # it is repartitioned by a text of these
            deciding_outputs = tuple(self.output_by_name[name] for name in self.key)
        return deciding_outputs if self.version >= 8 and set(deciding_outputs) <= set(self.outputs) else None

    @cached_property
    def id_key(self) -> tuple[str, ...] | None:
        """The `unique_key` if its published ids follow from that, and so are the same after an edit.

        Otherwise they are those of its last node. In a top N, these stand for the places.
        """
        return self.unique_key if self.version >= 7 and not self.layout.placed_columns else None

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
        if self.version < 6 or layout.placed_columns or not layout.sort_order:
            return False
        name, _ = layout.sort_order[-1]
        is_bucket = any(_computes_bucket(node, self.output_by_name[name]) for node in self.original.nodes)
        return layout.cql_types[name] == "timestamp" and not is_bucket

    @cached_property
    def parts(self) -> "tuple[PlannedView, ...]":
        """The views whose nodes it runs, each after those that it scans. The last is itself."""
        scanned = (node.view for node in self.nodes if isinstance(node, ViewScan))
        parts = {part.name: part for view in scanned for part in view.parts}
        return (*(part.with_division(self.division) for part in parts.values()), self)

    @property
    def has_shared_shuffle(self) -> bool:
        """Whether it uses the shuffle topic of all views, and shares the work of the views that it reads."""
        return self.version >= 3

    @property
    def shuffle_topic(self) -> str:
        """The topic through which all of its exchanges go. It exists only if it is among `topics`."""
        if self.has_shared_shuffle:
            prefix = self.result_topic.removesuffix(f"fluvial.{self.name}")
            return self.division.name_shuffle_topic(prefix + SHARED_SHUFFLE_TOPIC)
        return self.division.name_shuffle_topic(self.result_topic + SHUFFLE_SUFFIX)

    @property
    def sends_bundles(self) -> bool:
        """Whether a record of `shuffle_topic` has the messages of several views."""
        return self.has_shared_shuffle and self.division.is_routed

    @property
    def shuffle_schema(self) -> dict[str, Any]:
        """The Avro schema of `shuffle_topic`."""
        if self.sends_bundles:
            return BUNDLE_SCHEMA
        return SHARED_SHUFFLE_SCHEMA if self.has_shared_shuffle else SHUFFLE_SCHEMA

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
        """`topics` without the shuffle topic."""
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
        """Whether it has the rules of version 5 for backlogs."""
        return any(isinstance(node, Recompute) and node.batches_backlogs for part in self.parts for node in part.nodes)

    @cached_property
    def sorts_backlogs(self) -> bool:
        """Whether it has a node of version 6. A plan without state is the same as in version 5."""
        return any(isinstance(node, Recompute) and node.sorts_backlogs for part in self.parts for node in part.nodes)

    @property
    def begins_with_epochs(self) -> bool:
        """Whether it has epochs from its first record on. A plan of version 1 may have begun without any."""
        return self.version >= 2

    @cached_property
    def route(self) -> list[str]:
        """The topics in the order in which changes pass them. The shuffle topic recurs for each exchange of the longest way."""
        exchanges: dict[Node, int] = {}
        for node in (node for version in self.versions for part in version.parts for node in part.nodes):
            exchanges[node] = isinstance(node, Exchange) + max((exchanges[one] for one in node.sources), default=0)
        return [*self.table_topics.values(), *[self.shuffle_topic] * max(exchanges.values())]

    def needs_keys_together(self, table_name: str) -> bool:
        """Return whether its rows are wrong if a record key of a table has records in several partitions."""
        own = [node for node in self.original.nodes if isinstance(node, Recompute) and node.traits.place == table_name]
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
        """Return the node that reads a table with the compiled strategy, if there is one. No other node reads it then."""
        return next((node for node in self.nodes if isinstance(node, Fold) and node.traits.place == place), None)

    def describe_column(self, sql: str) -> str:
        """Return a column or an expression of the nodes in the user's words."""
        text = re.sub(r"\b__c\d+\b", lambda match: self.describe_column(self.labels.get(match[0], "?")), sql)
        return restore_names(text)

    @cached_property
    def digest(self) -> str:
        """The `plan_digest`, which is all that its readers depend on, with its table's options and DuckDB's version."""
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
        """A digest of the plan. Formatting, comments and unread columns of tables have no influence."""
        tables = [
            (t.name, t.key, t.time, t.identity, t.primary_key, t.version or origin_columns(t), t.deleted)
            for t in self.tables.values()
        ]
        stored = [
            (table.name, column.name, column.type)
            for table in self.tables.values()
            for column in table.columns
            if column.name in self.fields_of(table.name)
        ]
        edges = [[self.nodes.index(one) for one in node.inputs] for node in self.nodes]
        plan = (self.nodes, edges, self.outputs, self.columns, self.key, self.time, tables, stored)
        parts: list[object] = [plan, self.declared.alert] if self.declared.alert else [plan]
        parts += ["epochs"] if self.begins_with_epochs else []
        parts += ["sharing"] if self.has_shared_shuffle else []
        # Their scans give other ids, and have frozen states.
        parts += [["expiring rows", table.name] for table in self.tables.values() if table.has_expiring_rows]
        if self.id_key is not None:  # it also decides the order in which its readers get a large epoch
            parts += ["ids by key", [self.output_by_name[name] for name in self.id_key], self.publishes_partitions]
        return digest_plan(parts, self.types)


def derive_layout(view: PlannedView) -> ViewLayout:
    """Return the layout of a view. Without the options of `plan.declared_layout`, it is this:

        SELECT meter, date_trunc('hour', event_time) AS hour, … GROUP BY ALL     → ((meter, month), hour, …)
        SELECT country, count(*) FROM orders GROUP BY ALL                        → ((country), …)
        SELECT amount FROM orders                                                → ((fluvial_shard), …)

    Deployments have stored these layouts, so the choices must not change.

    Raises:
        PipelineError: a column has a reserved name.
    """
    for column in view.columns:
        if column.name.lower().startswith(RESERVED_PREFIX):
            view.declared.location.refuse(
                f"view {view.name} has a column {column.name}, but names that begin with "
                f"{RESERVED_PREFIX} are reserved",
                "give it another name with AS",
            )
    if view.declared_layout:
        return view.declared_layout
    columns = tuple((column.name, column.type) for column in view.columns)
    key = view.key[:MAX_KEY_COLUMNS]
    if view.time is None:
        return ViewLayout(view.name, columns, key, None, None, 0 if key else SHARDS_PER_TABLE)
    outputs = view.output_by_name
    has_one_row_per_time = view.nodes[-1].traits.is_unique_by(outputs[name] for name in (*key, view.time))
    is_monthly = has_one_row_per_time and is_coarse(view.nodes, view.types, outputs[view.time])
    bucket: Literal["day", "month"] = "month" if is_monthly else "day"
    shards = 0 if key or has_one_row_per_time else SHARDS_PER_BUCKET
    return ViewLayout(view.name, columns, key, view.time, bucket, shards, view.declared.retention_ms)


def is_coarse(nodes: Sequence[Node], types: Mapping[str, str], column: str) -> bool:
    """Return whether the times in a column of the nodes are known to be at least an hour apart."""
    expressions = (node.computed.get(column, "") for node in nodes if isinstance(node, Map))
    return types[column] == "DATE" or any(map(_HOURS_OR_LONGER.match, expressions))


def _computes_bucket(node: Node, column: str) -> bool:
    """Return whether a node computes a column as the start of a time bucket, in whole milliseconds."""
    if isinstance(node, Fold):
        return node.bucket == column and node.width_us % 1000 == 0
    return isinstance(node, Map) and _WHOLE_MILLISECONDS.match(node.computed.get(column, "")) is not None
