"""Creates the columns of a view's plan, and the basic nodes: scans, filters, computed columns, exchanges and unions.

The translation of a query and all rules share one `Builder` for each view. A column gets a generated name such as ``__c7``, and
DuckDB's binder gives it a type. SQL over nodes reads them as the tables ``__input0``, ``__input1`` and so on.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from fluvial.base.results.layout import NULL_TYPE
from fluvial.stream_apps.declare.sql.definitions import OnExpiry, SqlTable
from fluvial.stream_apps.declare.sql.functions import find_stored_names
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    LOGICAL_PARTITION,
    POSITION,
    SCOPE,
    SHUFFLE,
    SIGN,
    Access,
    Exchange,
    Map,
    Node,
    Scan,
    Traits,
    Union,
    can_be_scope,
    columns_in,
    is_enum,
    is_time,
    replace_columns,
)
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    describe,
    fetch_value,
    find,
    function_of,
    is_subquery,
    is_unnesting,
    print_expression,
    walk,
)

# With constant other arguments, these are null only if their column is.
_TIME_FUNCTIONS = ("time_bucket", "date_trunc", "timezone")
# Without a star or a subquery, a query only depends on the columns that it names.
_SIMPLE_QUERY = re.compile(r"SELECT (?!\*|.*(SELECT|COLUMNS|NATURAL|[.,(] ?\*|\(FROM)).*", re.DOTALL)
_PLANNER_NAME = re.compile(r"\b__\w+")


def columns_of(expression: Tree) -> set[str]:
    """Return the columns that an expression reads."""
    return columns_in(json.dumps(expression | {"alias": ""}))


def calls_function(expression: Tree) -> bool:
    """Return whether an expression calls a Python function."""
    return any(find_stored_names(function_of(part)) for part in walk(expression))


def measure_interval(expression: Tree) -> int | None:
    """Return a constant interval in microseconds; None for anything else, and for months, whose length varies."""
    text = print_expression(expression)
    if columns_of(expression) or describe(f"SELECT {text}")[0][1] != "INTERVAL":
        return None
    microseconds: int | None = fetch_value(
        f"CASE WHEN year({text}) = 0 AND month({text}) = 0 THEN epoch_us({text}) END"
    )
    return microseconds


class Builder:
    """Holds the columns of one view while it is planned, and the settings of the translation that is under way.

    Attributes:
        types: the SQL type of each column.
        labels: what people would call each column: a name, or an expression of other columns.
        window_ends: for the end of each tumbling window, the expression that computes it from the start.
        planned_queries: how often a query or subquery was planned.
        met_cases: the special cases that have occurred so far: SQL whose direct translation would be wrong or slow.
        handled_cases: the special cases that the translation takes care of. The outline has none.
        variant: the alternative plan that is being made to keep more results of expired events, if any.
        is_varied: whether the variant has led to other nodes than the usual plan has.
        on_expiry: the option of the view whose query is being translated.
        is_compacting: whether events are summarized as early as possible, so that no node stores each event.
        is_reordering: whether joins may get another order, and subqueries may become joins.
        combined_totals: the columns of totals before a join, where one aggregate is computed from several of them.
        event_times: the columns in which scans have the time of events, or the time of the rows of a view.
        identities: for each scan of events, the columns that tell the events of a key apart.
    """

    def __init__(self) -> None:
        self.types = {ID: "BIGINT", SCOPE: "BIGINT", POSITION: "BIGINT", SIGN: "TINYINT", LOGICAL_PARTITION: "BIGINT"}
        self.labels: dict[str, str] = {}
        self.window_ends: dict[str, Tree] = {}
        self.planned_queries = 0
        self.met_cases: set[SpecialCase] = set()
        self.handled_cases: frozenset[SpecialCase] = frozenset()
        self.variant: str | None = None
        self.is_varied = False
        self.on_expiry: OnExpiry | None = None
        self.is_compacting = False
        self.is_reordering = False
        self.combined_totals: set[str] = set()
        self.event_times: set[str] = set()
        self.identities: list[set[str]] = []

    def handles(self, case: SpecialCase) -> bool:
        """Record that a special case occurs in the view, and return whether this translation takes care of it."""
        self.met_cases.add(case)
        return case in self.handled_cases

    @property
    def avoids_unused_aggregates(self) -> bool:
        """Whether aggregates must stay apart until they are pruned, because one that nothing reads might fail."""
        return SpecialCase.UNUSED_COLUMN in self.met_cases & self.handled_cases

    def new_column(self, sql_type: str, label: str) -> str:
        """Return the name of a new column."""
        column = f"__c{len(self.labels)}"
        self.types[column] = sql_type
        self.labels[column] = label
        return column

    def can_group_by(self, sql_type: str) -> bool:
        """Return whether workers can hash the values of a type, so that they can be a scope or a group.

        Enums only count in a compact plan. Accepting them in other plans would change the digests of stored plans.
        """
        return can_be_scope(sql_type) or (self.is_compacting and is_enum(sql_type))

    def describe(self, inputs: Sequence[Node], query: str) -> tuple[tuple[str, str], ...]:
        """Return the names and types of the columns of a query over some nodes. Raises DuckDB's error if it is invalid."""
        columns = [(ID, SCOPE, POSITION, SIGN, *node.columns) for node in inputs]
        if inputs and _SIMPLE_QUERY.fullmatch(query):
            described = self._describe_simple_query(columns, query)
        else:
            described = describe(self._add_inputs(columns, query))
        if any(NULL_TYPE in sql_type for _, sql_type in described) and not self.handles(SpecialCase.UNTYPED_NULL):
            return tuple((name, sql_type.replace(NULL_TYPE, "INTEGER")) for name, sql_type in described)
        return described

    def _describe_simple_query(self, inputs: Sequence[Sequence[str]], query: str) -> tuple[tuple[str, str], ...]:
        """Bind a query without its unread columns, and with the others numbered from 0.

        Binding is most of the work of planning, and in this normal form most queries are found in the cache of `describe`.
        """
        words = dict.fromkeys(_PLANNER_NAME.findall(query))
        numbered = {word: f"__c{number}" for number, word in enumerate(words) if word.startswith("__c")}
        read_columns = [[ID, *(word for word in words if word in columns and word != ID)] for columns in inputs]
        described = describe(replace_columns(self._add_inputs(read_columns, query), numbered))
        columns = {number: column for column, number in numbered.items()}
        return tuple((replace_columns(name, columns), replace_columns(kind, columns)) for name, kind in described)

    def _add_inputs(self, inputs: Sequence[Sequence[str]], query: str) -> str:
        """Return a query with a ``WITH`` clause that defines each input as a row of typed nulls."""
        tables = [
            f"__input{number} AS (SELECT {', '.join(f'NULL::{self.types[column]} AS {column}' for column in columns)})"
            for number, columns in enumerate(inputs)
        ]
        return f"WITH {', '.join(tables)} {query}" if tables else query

    def check_condition(self, condition: str) -> None:
        """Raise DuckDB's error unless a condition is valid in a ``WHERE`` over the columns that it names."""
        self._describe_simple_query(
            [list(columns_in(condition) & self.types.keys())], f"SELECT 1 FROM __input0 WHERE {condition}"
        )

    def list_types(self, inputs: Sequence[Node], expressions: Iterable[Tree]) -> list[str]:
        """Return the types of expressions over the columns of some nodes."""
        tables = ", ".join(f"__input{number}" for number in range(len(inputs)))
        query = f"SELECT {', '.join(map(print_expression, expressions))} FROM {tables}"
        return [sql_type for _, sql_type in self.describe(inputs, query)]

    def new_columns(self, inputs: Sequence[Node], expressions: Sequence[str], clauses: str) -> dict[str, str]:
        """Create a column for each expression in ``SELECT expressions clauses``, and return the expressions by column."""
        described = self.describe(inputs, f"SELECT {', '.join(['1', *expressions])} {clauses}")[1:]
        if len(described) != len(expressions):
            raise NotDivisibleError(Obstacle.SEVERAL_COLUMNS)
        return {self.new_column(kind, text): text for (_, kind), text in zip(described, expressions, strict=True)}

    def scan(self, table: SqlTable) -> Scan:
        """Return a node that reads the rows of a table."""
        columns = {column.name: self.new_column(column.type, column.name) for column in table.columns}
        not_null = frozenset(columns[column.name] for column in table.columns if not column.is_nullable)
        record_key = columns.get(table.key or "")
        expires_by = table.time if table.has_expiring_rows else None
        # An expired row and a later one can have the same primary key.
        key = dict.fromkeys((*table.primary_key, expires_by)) if table.primary_key else (table.key, table.time)
        traits = Traits(
            place=table.name,
            # Records without a key are spread over all partitions.
            partitioning=(record_key,) if record_key and record_key in not_null else None,
            key=tuple(columns[name] for name in key if name in columns),
            is_unique=bool(table.primary_key),
            not_null=not_null,
            is_changing=bool(table.primary_key),
        )
        if table.time in columns and (expires_by or not table.primary_key):
            self.event_times.add(columns[table.time])
        if expires_by:
            self.identities.append({columns[name] for name in table.primary_key})
        if table.identity:
            names = [name for name in table.identity_columns if name != table.key] or table.identity_columns
            self.identities.append({columns[name] for name in names})
        fields = {column: name for name, column in columns.items()}
        return Scan(columns=tuple(fields), traits=traits, table=table.name, fields=fields, expires_by=expires_by)

    def filter(self, node: Node, conditions: Sequence[Tree]) -> Node:
        """Return the rows for which all conditions are true."""
        if not conditions:
            return node
        where = " AND ".join(map(print_expression, conditions))
        self.describe([node], f"SELECT 1 FROM __input0 WHERE {where}")
        return Map(inputs=(node,), columns=node.columns, traits=node.traits, where=where)

    def compute(self, node: Node, expressions: Sequence[Tree]) -> tuple[Node, list[str]]:
        """Return a node that also has a column for each expression, and these columns."""
        texts = [print_expression(expression) for expression in expressions]
        new = {text: tree for text, tree in zip(texts, expressions, strict=True) if text not in node.columns}
        if not new:
            return node, texts
        # With this order, an aggregate that the planner has taken for a scalar function is an error.
        computed = self.new_columns([node], list(new), f"FROM __input0 ORDER BY {ID}")
        not_null = {column for column, text in computed.items() if _is_never_null(new[text], node.traits.not_null)}
        multiplies = bool(find(list(expressions), is_unnesting))
        traits = replace(
            node.traits, not_null=node.traits.not_null | not_null, is_unique=node.traits.is_unique and not multiplies
        )
        # The windows of `time_series` tell the rows of a reading apart.
        if traits.key and (windows := [column for column, text in computed.items() if text.startswith("_ts_within(")]):
            traits = replace(traits, key=(*traits.key, *windows))
        columns = (*node.columns, *computed)
        if isinstance(node, Map) and not node.multiplies and not columns_in(*new) & node.computed.keys():
            node = replace(
                node, columns=columns, traits=traits, computed={**node.computed, **computed}, multiplies=multiplies
            )
        else:
            node = Map(inputs=(node,), columns=columns, traits=traits, computed=computed, multiplies=multiplies)
        by_text = {text: column for column, text in computed.items()}
        return node, [by_text.get(text, text) for text in texts]

    def rename(self, node: Node, sources: Mapping[str, str]) -> Node:
        """Return a node with other columns: each has the value of its source, converted to its own type."""
        computed = {
            column: source if self.types[source] == self.types[column] else f"CAST({source} AS {self.types[column]})"
            for column, source in sources.items()
        }
        targets = {source: column for column, source in sources.items()}
        traits = Traits(
            node.traits.place,
            key=tuple(targets[column] for column in node.traits.key if column in targets),
            not_null=frozenset(column for column, source in sources.items() if source in node.traits.not_null),
            is_changing=node.traits.is_changing,
        )
        return Map(inputs=(node,), columns=tuple(sources), traits=traits, computed=computed)

    def choose_access(self, columns: Iterable[str]) -> Access:
        """Return an `Access` that reads all rows which agree in some columns.

        A time among the columns becomes the position, which lets workers skip older files.
        """
        scope = tuple(column for column in dict.fromkeys(columns) if self.can_group_by(self.types[column]))
        return Access(scope, next((column for column in scope if is_time(self.types[column])), None))


def is_gathered(node: Node, scope: Sequence[str]) -> bool:
    """Return whether all rows of a scope are in one partition."""
    return node.traits.partitioning is not None and set(node.traits.partitioning) <= set(scope)


def gather(node: Node, scope: Sequence[str]) -> Node:
    """Return a node that has all rows of a scope in one partition."""
    return node if is_gathered(node, scope) else exchange(node, scope)


def exchange(node: Node, key: Sequence[str]) -> Node:
    """Return the rows of a node in the shuffle topic, partitioned by exactly the columns ``key``."""
    traits = replace(node.traits, place=SHUFFLE, partitioning=tuple(key))
    return (
        node if traits == node.traits else Exchange(inputs=(node,), columns=node.columns, traits=traits, key=tuple(key))
    )


def unite_columns(builder: Builder, nodes: Sequence[Node]) -> Union:
    """Return the union of nodes that are partitioned alike. Each row has nulls in the columns of the other nodes."""
    columns = tuple(dict.fromkeys(column for node in nodes for column in node.columns))
    traits = replace(nodes[0].traits, is_unique=False, not_null=frozenset())
    inputs = []
    for node in nodes:
        nulls = {column: f"NULL::{builder.types[column]}" for column in columns if column not in node.columns}
        inputs.append(Map(inputs=(node,), columns=columns, traits=traits, computed=nulls))
    return Union(inputs=tuple(inputs), columns=columns, traits=traits, is_side_by_side=True)


def _is_never_null(expression: Tree, not_null: frozenset[str]) -> bool:
    if calls_function(expression):
        return False
    if not columns_of(expression):
        return not find(expression, lambda part: is_unnesting(part) or is_subquery(part)) and bool(
            fetch_value(f"try({print_expression(expression)}) IS NOT NULL")
        )
    if expression["class"] == "CAST" and expression["type_expr"].get("type_name", "").upper() == "DATE":
        return not expression["try_cast"] and _is_never_null(expression["child"], not_null)
    if function_of(expression) in _TIME_FUNCTIONS:
        return all(_is_never_null(argument, not_null) for argument in arguments_of(expression))
    return column_of(expression) in not_null
