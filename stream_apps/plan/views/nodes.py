"""The nodes of a view's plan. Rows that are added to or removed from the tables flow through them to the view.

The planner creates these frozen dataclasses, and a worker has a runner for each class. A node's statement is the SQL that DuckDB
runs for it, which reads the inputs as ``__input0``, ``__input1`` and so on. Each column has a name such as ``__c7`` that is
unique in the view, and keeps it from node to node.

The fields of these classes are hashed into the digest of a plan, and so are part of the stored format, unless they have
``repr=False``: see `fluvial.stream_apps.plan.views.digests`.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Literal

from fluvial.stream_apps.declare.sql.functions import find_stored_names
from fluvial.stream_apps.plan.views.obstacles import Fallback

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.views.planned import PlannedView

# Columns that workers add. All are BIGINT, but for the sign.
ID = "__id"  # identifies a row among those of its node
SIGN = "__sign"  # 1: the row is added; −1: it is removed
SCOPE = "__scope"  # a hash of the row's values in the columns of its scope
POSITION = "__position"  # orders the rows of a scope
LOGICAL_PARTITION = "__home"  # the partition under which a row is published; see `nodes.logical_partitions`
# Columns that statements return.
IDENTITY = "__identity"  # the prefix of the columns that tell the rows of one scope and position apart
IS_STALE = "__is_stale"  # true if a `Total` must compute a group again from all its rows

# The place of the nodes that run on the shuffle topic, and not on that of a table.
SHUFFLE = ""
# A distance beyond all positions.
UNLIMITED = 1 << 62
# Decimals of up to so many digits fit into 64 bits.
MAX_NARROW_DIGITS = 18

# By the type of a join: the inputs of which it matters whether they have any row with a key.
OPTIONAL_SIDES = {"LEFT": (1,), "RIGHT": (0,), "FULL": (0, 1), "SEMI": (1,), "ANTI": (1,)}

# What a stateful node does. These texts are part of digests. Messages use `Recompute.description`.
Kind = Literal[
    "aggregate",
    "clock",
    "constant",
    "except",
    "intersect",
    "join",
    "keep",
    "merge",
    "merge panes",
    "ranking",
    "session",
    "subquery",
    "top",
    "total",
    "whole query",
    "window",
]
# The kinds whose output has fewer rows than there are events.
SUMMARIZING_KINDS = ("aggregate", "merge", "merge panes", "top", "total")

_COLUMN = re.compile(r"\b__c\d+\b")


def columns_in(*texts: str) -> set[str]:
    """Return the columns that pieces of SQL read."""
    return {column for text in texts for column in _COLUMN.findall(text)}


def replace_columns(text: str, replacements: Mapping[str, str]) -> str:
    """Return a piece of SQL with other expressions in the place of some columns."""
    return _COLUMN.sub(lambda column: replacements.get(column[0], column[0]), text)


def is_time(sql_type: str) -> bool:
    """Return whether a type is a date or an instant. Its positions are microseconds."""
    return sql_type in ("DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE")


def is_number(sql_type: str) -> bool:
    """Return whether a type is a number that Arrow has too."""
    return bool(re.fullmatch(r"U?(TINYINT|SMALLINT|INTEGER|BIGINT)|HUGEINT|FLOAT|DOUBLE|DECIMAL\(\d+,\d+\)", sql_type))


def is_enum(sql_type: str) -> bool:
    """Return whether a type is an enum, which Arrow carries as a text."""
    return sql_type.startswith("ENUM(") and sql_type.endswith(")")


def can_be_scope(sql_type: str) -> bool:
    """Return whether equal values of a type have equal hashes. Intervals do not: 30 days equal a month."""
    sql_type = sql_type.removesuffix("[]")
    return is_time(sql_type) or is_number(sql_type) or sql_type in ("VARCHAR", "BLOB", "BOOLEAN", "UUID", "TIME")


@dataclass(frozen=True, slots=True)
class Traits:
    """What is known about the rows of a node.

    Attributes:
        place: the table in whose partitions the rows are computed, or `SHUFFLE`.
        partitioning: the columns that decide a row's partition. Empty: all rows are in partition 0. None: no columns do.
        key: the columns by which users would look a row up.
        is_unique: whether no two rows have the same key.
        not_null: the columns that are never null.
        is_changing: whether rows are removed, other than by an erasure. A DELETE of events counts as an erasure here.
    """

    place: str
    partitioning: tuple[str, ...] | None = None
    key: tuple[str, ...] = ()
    is_unique: bool = False
    not_null: frozenset[str] = frozenset()
    is_changing: bool = True

    def is_unique_by(self, columns: Iterable[str]) -> bool:
        """Return whether no two rows agree in some columns."""
        return self.is_unique and set(self.key) <= set(columns)


@dataclass(frozen=True, slots=True)
class Reach:
    """How far from its own position, in one direction, an output row reads input rows. The farthest limit applies.

    Attributes:
        distance: a difference of positions, or `UNLIMITED`.
        rows: a number of rows with other positions. ``lag(x, 2)`` reaches back 2.
        gap: up to the first two neighbours that are further apart than this.
    """

    distance: int = 0
    rows: int = 0
    gap: int = 0

    def __or__(self, other: "Reach") -> "Reach":
        if UNLIMITED in (self.distance, other.distance):
            return WHOLE_SCOPE
        return Reach(max(self.distance, other.distance), max(self.rows, other.rows), max(self.gap, other.gap))


WHOLE_SCOPE = Reach(UNLIMITED)


@dataclass(frozen=True, slots=True)
class Access:
    """Which rows of one input an output row depends on. Workers store the input in the order of scope and position.

    Attributes:
        scope: the columns in which an input row must equal the output row.
        position: the column that orders a scope: a time, a number or `ID`. Without one, all rows have the same position.
        before: how far before the position of the output row the input rows can be.
        after: how far after that position they can be.
        head: if not 0, only so many rows from the start of the scope.
        spread: if not 0, a number below this, derived from the row's id, is added to its position. Many rows with equal times
            then have different positions, and can be processed in portions.
        leading: the integer column of the scope in whose order scopes are stored, if there is one.
    """

    scope: tuple[str, ...] = ()
    position: str | None = None
    before: Reach = Reach()
    after: Reach = Reach()
    head: int = 0
    is_descending: bool = False
    has_nulls_first: bool = False
    spread: int = 0
    leading: str | None = None


@dataclass(frozen=True, eq=False, kw_only=True)
class Node:
    """An operation in the plan of a view. ``columns`` are those that it passes on."""

    inputs: tuple["Node", ...] = field(default=(), repr=False)
    columns: tuple[str, ...]
    traits: Traits = field(repr=False)

    # Which of its rows it keeps on disk.
    stores_input: ClassVar[bool] = False
    stores_output: ClassVar[bool] = False

    @property
    def stores_only_input(self) -> bool:
        """Whether it keeps its input rows, and no output."""
        return self.stores_input and not self.stores_output

    @property
    def stores_only_output(self) -> bool:
        """Whether it keeps its output rows, and no input."""
        return self.stores_output and not self.stores_input

    @property
    def sources(self) -> tuple["Node", ...]:
        """Its inputs; for the scan of a view, the last node of that view."""
        return self.view.nodes[-1:] if isinstance(self, ViewScan) else self.inputs


@dataclass(frozen=True, eq=False, kw_only=True)
class Scan(Node):
    """The rows of a table, without repeated events and replaced versions. ``fields`` has the table's name of each column.

    Attributes:
        expires_by: the time column of a changing table with a retention. The ids of its rows cover that time: a key that the
            table has forgotten can come back, while nodes and frozen rows still have its previous row.
    """

    table: str
    fields: Mapping[str, str]
    expires_by: str | None = field(default=None, repr=False)

    @property
    def can_expire(self) -> bool:
        """Whether its rows are events, or expire like these."""
        return not self.traits.is_changing or self.expires_by is not None


@dataclass(frozen=True, eq=False, kw_only=True)
class ViewScan(Node):
    """The rows of another view, in the partitions that compute them. ``fields`` has that view's name of each column."""

    view: "PlannedView" = field(repr=False)
    view_name: str
    view_digest: str
    fields: Mapping[str, str]


@dataclass(frozen=True, eq=False, kw_only=True)
class Map(Node):
    """Filters, extends or multiplies each row on its own, so it has no state.

    Attributes:
        computed: the expression of each new column. All other columns pass through.
        where: the condition that rows must meet, or an empty text.
        source: the ``FROM`` of its statement, which may join the input with a table function.
        multiplies: whether one input row can give several output rows, as with ``unnest``.
    """

    computed: Mapping[str, str] = field(default_factory=dict)
    where: str = ""
    source: str = "__input0"
    multiplies: bool = False


@dataclass(frozen=True, eq=False, kw_only=True)
class Exchange(Node):
    """Sends each row through the shuffle topic, to the partition that ``key`` decides.

    Attributes:
        adds_key_to_ids: whether a row gets another id for each value of its key.
        can_be_local: whether a single task hands the rows to itself in memory. That changes the offsets of its output.
    """

    key: tuple[str, ...]
    adds_key_to_ids: bool = False
    can_be_local: bool = False


@dataclass(frozen=True, eq=False, kw_only=True)
class Union(Node):
    """All rows of its inputs, which have the same columns.

    Attributes:
        is_side_by_side: whether each input has other aggregates of the same groups, and null in those of the others.
    """

    is_side_by_side: bool = field(default=False, repr=False)


@dataclass(frozen=True, eq=False, kw_only=True)
class Recompute(Node):
    """Any node with a state. The subclasses inherit fields, not behaviour: each says what it stores, and how it computes.

    A plain one stores its inputs and output, runs its statement over the changed scopes, and passes on the difference.

    Attributes:
        kind: what it does.
        select: the expression of each column, and of `SCOPE`, `POSITION` and those of `IDENTITY`.
        clauses: the statement from ``FROM`` on.
        accesses: one for each input.
        has_rows_without_input: whether it must be computed before any row has arrived, like ``SELECT count(*)``.
        event_times: the columns of its inputs that tell which rows come from expired events. Their results then stay fixed.
        identifying_columns: the columns whose values are part of the id of a row, like the columns of `IDENTITY`.
        fallback: why it runs a whole query, if it does.
        has_single_row: whether that query never has several rows.
        grouping_sets: the columns of each grouping set, if it is an aggregate.
        merges_rarely: whether its stores put off large merges, because most reads end in the newest run.
        batches_backlogs: whether it puts off the work that the next records of a backlog would make it repeat.
        sorts_backlogs: whether it may take a large input in the order of its scopes. `uses_fast_paths` says why some lack both.
        sorts_few_scopes: whether it does so even with few scopes, because replacing its rows is expensive.
        rank_limit: the greatest rank that it keeps, if it is a top N by rank.
        reads_top_rows: whether its input has only the rows of a top N.
        top_rows: how many first rows of a scope decide its output, if it is a top N by rank or with a limit.
        top_rank: the ``rank()`` in the order of these rows.
        has_dense_ranks: whether rows that tie count as one of ``top_rows``.
        has_sketches: whether it is the merge that collects the entries of sketches.
        qualify: the condition in ``clauses``, if it is a window that filters its output.
        lookahead_us: if not 0, a later row only changes the output of an earlier one within this distance.
    """

    kind: Kind
    select: Mapping[str, str]
    clauses: str
    accesses: tuple[Access, ...]
    has_rows_without_input: bool = False
    merges_rarely: bool = False
    batches_backlogs: bool = False
    sorts_backlogs: bool = False
    sorts_few_scopes: bool = False
    event_times: tuple[str, ...] = ()
    identifying_columns: tuple[str, ...] = ()
    fallback: Fallback | None = field(default=None, repr=False)
    has_single_row: bool = field(default=False, repr=False)
    grouping_sets: Sequence[Sequence[str]] = field(default=(), repr=False)
    rank_limit: int = field(default=0, repr=False)
    reads_top_rows: bool = field(default=False, repr=False)
    top_rows: int = field(default=0, repr=False)
    top_rank: str = field(default="", repr=False)
    has_dense_ranks: bool = field(default=False, repr=False)
    has_sketches: bool = field(default=False, repr=False)
    qualify: str = field(default="", repr=False)
    lookahead_us: int = field(default=0, repr=False)

    stores_input: ClassVar[bool] = True
    stores_output: ClassVar[bool] = True

    @property
    def uses_fast_paths(self) -> bool:
        """Whether it may skip counting and sorting rows, drop unchanged ones, expire more, and add doubles without DuckDB.

        The final rows are the same without these, but the stored state, the last digits of sums, and the offsets at which rows
        are published may differ. A worker must repeat all of that exactly after a crash, even if an earlier release has done it
        first. So a deployed plan that was made without ``batches_backlogs`` or ``sorts_backlogs`` keeps the slower ways
        until it is rebuilt. Fast paths came together with the second field, and another field would change the digests.
        """
        return self.sorts_backlogs

    @property
    def description(self) -> str:
        """What it does, for people."""
        return f"whole query, because of {self.fallback}" if self.fallback else self.kind


@dataclass(frozen=True, eq=False, kw_only=True)
class Join(Recompute):
    """A join of two inputs. If its statement fails, the pairs of rows for which ``fallible_condition`` fails are no match.

    Attributes:
        join_type: the words before ``JOIN``, such as ``ASOF LEFT``.
        safe_condition: the part of ``ON`` that cannot fail, such as the equality of the keys.
        fallible_condition: the rest of ``ON``, or "true".
        has_unused_equality: whether it equates values of both sides that cannot serve as a scope.
        has_strict_keys: whether it has a scope, in which null equals nothing.
    """

    join_type: str
    safe_condition: str
    fallible_condition: str
    has_unused_equality: bool = field(default=False, repr=False)
    has_strict_keys: bool = field(default=False, repr=False)

    @property
    def is_filter(self) -> bool:
        """Whether it only chooses among the rows of its first input."""
        return self.join_type.endswith(("SEMI", "ANTI"))


@dataclass(frozen=True, slots=True)
class Partial:
    """One partial result of a total: ``function(argument) FILTER (condition)``, of a column or a constant.

    Compiled loops know the functions count, sum, min and max.
    """

    function: str
    argument: str = "1"
    condition: str | None = None


@dataclass(frozen=True, slots=True)
class Pick:
    """Says which row of a group an aggregate such as ``arg_max`` takes its value from.

    The row has no null in the columns ``required``, and the least position in ``order``. Among such rows, it has the least value
    in the partial column ``sort_key``.
    """

    order: Access
    required: tuple[str, ...]
    sort_key: str


@dataclass(frozen=True, slots=True)
class Spread:
    """The partial columns of a variance: how many values it has, and the sums of their distances from its centre."""

    count: str
    deviations: str
    squares: str


@dataclass(frozen=True, eq=False, kw_only=True)
class Total(Recompute):
    """An incremental aggregate: counts, sums and extremes by group. Only a plain one also stores its input.

    Its statement reads changes, with their `SIGN`, and as ``__input1`` its own previous rows. Where that is not enough, because
    the maximum of a group was removed, it sets `IS_STALE`, and is run again over the group's rows without a previous one.

    Attributes:
        groups: the columns of its ``GROUP BY``.
        partials: the aggregate that each partial column has. The first one counts the rows.
        counted_column: the column among ``groups`` whose distinct values a later total counts, if there is one.
        row_values: the value that its statement gives each of its partial columns for one row.
        double_sums: for each sum of changing doubles, the columns of its magnitude, and of its high and its low bits.
        picks: for the columns that follow from a single row of their group, where that row is.
        spreads: for the centre of each variance, its other columns.
    """

    groups: tuple[str, ...]
    partials: Mapping[str, Partial]
    counted_column: str | None = field(default=None, repr=False)
    row_values: Mapping[str, str] = field(default_factory=dict, repr=False)
    double_sums: Mapping[str, tuple[str, str, str]] = field(default_factory=dict, repr=False)
    picks: Mapping[str, Pick] = field(default_factory=dict, repr=False)
    spreads: Mapping[str, Spread] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, eq=False, kw_only=True)
class Fold(Total):
    """A total of a `Scan` of events per key and fixed time bucket. Compiled loops compute it instead of its statement.

    Attributes:
        fields: the table's name of each column of the scan.
        bucket: the computed column among ``groups``, with the start of the event's time bucket, which is ``width_us`` wide.
        mapping: filters the events and computes arguments, if that is needed.
    """

    fields: Mapping[str, str]
    bucket: str
    width_us: int
    mapping: Map | None

    stores_input: ClassVar[bool] = False

    @property
    def arguments(self) -> list[str]:
        """The columns that its partials read."""
        return sorted(columns_in(*(f"{one.argument} {one.condition}" for one in self.partials.values())))


@dataclass(frozen=True, eq=False, kw_only=True)
class Accumulate(Total):
    """An aggregate that compiled loops update. It stores only its output, and has no statement.

    Attributes:
        can_subtract: whether it has only counts and exact sums. If not, an erasure makes it read its input again.
    """

    can_subtract: bool

    stores_input: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class Distinct(Accumulate):
    """The distinct values of ``groups``. It stores a count of each, and passes on only that one appears or disappears."""


@dataclass(frozen=True, eq=False, kw_only=True)
class Reduce(Total):
    """A total that stores only its output, and may need its statement. An erasure makes it read its input again."""

    stores_input: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class Merge(Recompute):
    """Merges the partial results of the partitions in compiled loops, and stores only its input.

    ``groups`` has the columns of its ``GROUP BY``, and ``partials`` the aggregate of each result column.
    """

    groups: tuple[str, ...]
    partials: Mapping[str, Partial]

    stores_output: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class TopN(Recompute):
    """A top N that keeps a copy of the first rows of a scope, if ties or removals make these expensive to find."""


@dataclass(frozen=True, eq=False, kw_only=True)
class RunningWindow(Recompute):
    """Window functions over all earlier rows. Instead of these, its statement reads its own preceding rows as ``__input1``.

    ``calls`` has the window function that each result stands for.
    """

    calls: Mapping[str, str] = field(repr=False)


@dataclass(frozen=True, eq=False, kw_only=True)
class Leaders(Recompute):
    """A top N by rank that stores only its output. An erasure makes it read its input again."""

    stores_input: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class ClockFilter(Recompute):
    """Passes on the rows that meet a condition at the time of the epoch. Its position is the value that it compares.

    Its statement returns the ids of these rows. It also reads the columns of ``bounds``, which are expressions of ``clock``.

    Attributes:
        flag: if not empty, it passes on all rows instead, with the value of the condition in this column.
    """

    clock: str
    bounds: Mapping[str, str]
    flag: str = ""

    stores_output: ClassVar[bool] = False

    @property
    def condition(self) -> str:
        """The condition of its statement, in parentheses."""
        return self.clauses.partition("WHERE try")[2]


@dataclass(frozen=True, eq=False, kw_only=True)
class DynamicFilter(Recompute):
    """Passes on the rows of its first input that meet a condition, with their ids. Its position is the value that it compares.

    ``clauses`` also reads the bounds, which are the only row of its second input. Without that row, it passes on nothing.
    """

    stores_output: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class KeptEvents(Recompute):
    """Stores the events of a `Scan` beyond their retention, and passes them on with their ids. It has no statement.

    It also stores the column ``record_key``, by which events are erased and moved to other tasks.
    """

    record_key: str | None

    stores_input: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class DeltaJoin(Join):
    """A join on equal keys. It stores only its inputs, and joins the changes of each with the rows of the other.

    With ``packs_rows``, it saves space by storing the rows in a narrower schema than its inputs have.
    """

    packs_rows: bool = False

    stores_output: ClassVar[bool] = False


@dataclass(frozen=True, eq=False, kw_only=True)
class OuterJoin(DeltaJoin):
    """A join with `OPTIONAL_SIDES`, and no other condition than equal keys. Any other `DeltaJoin` is an inner join."""


@dataclass(frozen=True, eq=False, kw_only=True)
class KeyedFilter(Join):
    """A semi join that compares the position of each row with the columns ``bounds`` of the one row with its key."""

    bounds: tuple[str, ...]


def freezes_matches(node: Node) -> bool:
    """Return whether a node is a join or subquery in which expired events keep their matches."""
    return isinstance(node, Recompute) and node.kind in ("join", "subquery") and bool(node.event_times)


def is_unique_in(node: Node, access: Access) -> bool:
    """Return whether a scope has at most one row of a node, or one partial result of each partition."""
    is_unique = node.traits.is_unique or (isinstance(node, Exchange) and node.inputs[0].traits.is_unique)
    return is_unique and set(node.traits.key) <= set(access.scope)


def find_functions(node: Node) -> set[str]:
    """Return the stored names of the Python functions that a node calls."""
    if isinstance(node, Fold) and node.mapping is not None:
        return find_functions(node.mapping)
    return find_stored_names(*list_sql(node))


def list_sql(node: Node) -> list[str]:
    """Return the expressions and clauses of a node's statement."""
    if isinstance(node, Map):
        return [node.where, node.source, *node.computed.values()]
    return [node.clauses, *node.select.values()] if isinstance(node, Recompute) else []
