"""Resolves the names in a query to the columns of nodes, which have generated names such as ``__c3``.

A `Field` links a user's name to such a column, and a `Namespace` has the fields and aliases that an expression can see. Where it
is not obvious what DuckDB would take a name for, this raises `NotDivisibleError`. The query is then not divided into nodes, and
DuckDB runs it as a whole.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    fetch_value,
    find,
    function_of,
    is_aggregate,
    is_subquery,
    move_receiver,
    parse_expression,
    parse_query,
    print_expression,
    print_query,
    reference,
    rewrite,
    rewrite_children,
    signature,
    substitute,
    walk,
)

# These name a member after the column that is their argument.
_NAMING_FUNCTIONS = ("struct_pack", "struct_insert", "struct_update", "union_value")
_TYPES_WITH_MEMBERS = ("STRUCT", "JSON", "MAP", "UNION", "VARIANT")


@dataclass(frozen=True, slots=True)
class Field:
    """The ``name`` and the ``table`` by which a query refers to the ``column`` of a node.

    A hidden field is one side's copy of a ``USING`` column. It can only be named together with its table.
    """

    name: str
    column: str
    table: str = ""
    is_hidden: bool = False


@dataclass(frozen=True, slots=True)
class Relation:
    """A node, and the names of its columns."""

    node: Node
    fields: tuple[Field, ...]

    @property
    def columns(self) -> list[str]:
        """The column of each field."""
        return [one.column for one in self.fields]

    def with_alias(self, table: str, names: Sequence[str] = ()) -> "Relation":
        """Return the relation as ``AS table(names)`` does."""
        names = [*names, *(one.name for one in self.fields[len(names) :])]
        return Relation(
            self.node,
            tuple(Field(name, one.column, table.lower()) for name, one in zip(names, self.fields, strict=False)),
        )


def find_fields(fields: Sequence[Field], name: str, table: str = "") -> list[Field]:
    """Return the fields that a name can mean."""
    named = [one for one in fields if one.name.lower() == name.lower()]
    return [one for one in named if (one.table == table.lower() if table else not one.is_hidden)]


def find_shadowed_tables(tree: Tree, fields: Sequence[Field], types: Mapping[str, str]) -> set[str]:
    """Return each ``a`` for which ``a.b`` in a tree could be a member of one of some fields, as well as a column of a table."""
    paths = [part.get("column_names") or part.get("path", [])[:-1] for part in walk(tree)]
    qualifiers = {path[0].lower() for path in paths if len(path) > 1}
    return qualifiers & {one.name.lower() for one in fields if types[one.column].startswith(_TYPES_WITH_MEMBERS)}


@dataclass(frozen=True, slots=True)
class Namespace:
    """The names that an expression can use.

    Attributes:
        fields: the fields of the tables in ``FROM``.
        plan_subquery: returns a subquery with resolved names; None where subqueries are not divided.
        aliases: the resolved expressions of ``SELECT``, by their names in lower case.
        groups: after ``GROUP BY``, the `signature` of each group. Outside of these and of aggregates, aliases hide columns.
        outer: the namespace of the surrounding query.
        parameters: the parameters of the surrounding lambda functions.
    """

    fields: tuple[Field, ...]
    plan_subquery: "Callable[[Tree, Namespace], Tree] | None" = None
    aliases: Mapping[str, Tree] = field(default_factory=dict)
    groups: frozenset[str] | None = None
    outer: "Namespace | None" = None
    parameters: frozenset[str] = frozenset()

    def resolve(self, expression: Tree) -> Tree:
        """Return an expression that names the columns of nodes: ``r.power * 2`` becomes ``__c3 * 2``."""
        resolved: Tree = rewrite(expression, self._resolve_part)
        return resolved

    def resolve_select(self, items: Sequence[Tree]) -> "tuple[list[Tree], Namespace]":
        """Return an expression for each column of a ``SELECT``, and the names that include its aliases."""
        namespace = self
        expressions = []
        for item in items:
            if stars := find(item, lambda part: part["class"] == "STAR" and part["columns"]):
                expressions += namespace._expand_columns(item, stars[0])
                continue
            if item["class"] == "STAR":
                expressions += namespace._expand_star(item)
                continue
            expressions.append(namespace.resolve(item))
            if item["alias"]:
                namespace = replace(namespace, aliases={**namespace.aliases, item["alias"].lower(): expressions[-1]})
        return expressions, namespace

    def bind_query(self, query: Tree) -> Tree:
        """Wrap a subquery that reads no table in a query that defines the outer names which it may use.

        ``SELECT r.n + 1`` becomes ``SELECT __rows.* FROM (SELECT __c4 AS n) r, LATERAL (SELECT r.n + 1) __rows``.
        """
        tables: dict[str, dict[str, str]] = {}
        for names in (part["column_names"] for part in walk(query) if "column_names" in part):
            for one in self._find_qualified(names) or find_fields(self.fields, names[0]):
                tables.setdefault(one.table or "__outer", {})[one.name] = f"{one.column} AS {quote_name(one.name)}"
        sources = "".join(
            f"(SELECT {', '.join(items.values())}) {quote_name(name)}, " for name, items in tables.items()
        )
        return parse_query(f"SELECT __rows.* FROM {sources}LATERAL ({print_query(query)}) __rows") if tables else query

    def _expand_columns(self, item: Tree, star: Tree) -> list[Tree]:
        """Repeat an expression for each match of its ``COLUMNS(…)``. DuckDB chooses them, from a row of their names."""
        visible = [one for one in self.fields if not one.is_hidden]
        if item["alias"] or star["replace_list"] or len({one.name.lower() for one in visible}) < len(visible):
            raise NotDivisibleError(Obstacle.COLUMNS_EXPRESSION)
        row = ", ".join(f"{quote_text(one.name)} AS {quote_name(one.name)}" for one in visible)
        names = fetch_value(f"[*COLUMNS(*)] FROM (SELECT {print_expression(star)} FROM (SELECT {row}))")
        return [self.resolve(substitute(item, {signature(star): name})) for name in names]

    def _expand_star(self, star: Tree) -> list[Tree]:
        if star.get("qualified_exclude_list"):
            raise NotDivisibleError(Obstacle.QUALIFIED_EXCLUDE)
        table = star["relation_name"].lower()
        if table and all(one.table != table for one in self.fields):
            raise NotDivisibleError(Obstacle.STRUCT_STAR)
        excluded = {name.lower() for name in star["exclude_list"]}
        replaced = {entry["key"].lower(): self.resolve(entry["value"]) for entry in star["replace_list"]}
        return [
            replaced.get(one.name.lower(), reference(one.column))
            for one in self.fields
            if (one.table == table if table else not one.is_hidden) and one.name.lower() not in excluded
        ]

    def _resolve_part(self, part: Tree) -> Tree | None:
        """Return the resolved form of one expression; None if only its children need resolving."""
        if grouped := self._resolve_grouped(part):
            return grouped
        match part["class"]:
            case "COLUMN_REF":
                return (
                    part if part["column_names"][0].lower() in self.parameters else self._look_up(part["column_names"])
                )
            case "LAMBDA" if part["syntax_type"] == "LAMBDA_KEYWORD":
                names = {name.lower() for tree in walk(part["lhs"]) if (name := column_of(tree))}
                return part | {"expr": replace(self, parameters=self.parameters | names).resolve(part["expr"])}
            case "SUBQUERY" if self.plan_subquery is not None:
                return self.plan_subquery(rewrite_children(part, self._resolve_part), self)
            case "SUBQUERY":
                raise NotDivisibleError(Obstacle.NESTED_SUBQUERY)
            case "STAR" | "POSITIONAL_REFERENCE":
                raise NotDivisibleError(Obstacle.NESTED_STAR)
            case "FUNCTION" if (call := _spell_out(part)) != part:
                return self.resolve(call)
        return None

    def _resolve_grouped(self, part: Tree) -> Tree | None:
        """Resolve an aggregate or a group, in which aliases hide no columns. Return None for anything else."""
        if self.groups is None or (not is_aggregate(part) and find(part, is_subquery)):
            return None
        resolved = replace(self, groups=None).resolve(part)
        return resolved if is_aggregate(part) or signature(resolved) in self.groups else None

    def _find_qualified(self, names: Sequence[str]) -> list[Field]:
        """Return what ``table.column`` can mean, here or in a surrounding query."""
        matches = find_fields(self.fields, names[1], names[0]) if len(names) > 1 else []
        return matches or (self.outer._find_qualified(names) if self.outer else [])

    def _look_up(self, names: Sequence[str]) -> Tree:
        """Return the expression that a dotted name means: an alias, a column, or a member of a column."""
        matches = self._find_qualified(names)
        members = names[2:] if matches else names[1:]
        matches = matches or find_fields(self.fields, names[0])
        alias = self.aliases.get(names[0].lower()) if len(names) == 1 else None
        if alias is not None and (not matches or self.groups is not None):
            return alias
        if not matches and self.outer is not None:
            return self.outer._look_up(names)
        if len(matches) != 1:
            raise NotDivisibleError(Obstacle.UNRESOLVED_NAME, ".".join(names))
        path = "".join(f".{quote_name(member)}" for member in members)
        return parse_expression(f"({matches[0].column}){path}") if path else reference(matches[0].column)


def _spell_out(call: Tree) -> Tree:
    """Return a call that keeps its meaning when columns are renamed: ``lower(a)`` for ``a.lower()``, and named members."""
    arguments = call.get("arguments", [])
    if (moved := move_receiver(call)) is not call:
        return moved
    if function_of(call) == "alias":
        raise NotDivisibleError(Obstacle.ARGUMENT_NAME)
    if function_of(call) not in _NAMING_FUNCTIONS:
        return call
    unnamed = int(function_of(call) in ("struct_insert", "struct_update"))
    members = [
        argument | {"name": argument.get("name") or argument["expression"].get("column_names", [""])[-1]}
        for argument in arguments[unnamed:]
    ]
    return call | {"arguments": [*arguments[:unnamed], *members]}
