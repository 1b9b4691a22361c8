"""Finds which columns of the declared tables must have the same values, so that joins match and filters pass rows.

Such columns share a `Domain`, from which a simulation makes up their values. Domains follow from the names of columns, and from
the comparisons in the queries of views and in the ``CHECK`` constraints of tables.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from fluvial.base.formats.avro.sql_types import TIMESTAMPS, parse_sql_type
from fluvial.producers.inference.vocabulary import OCCURRENCES, find_subject, list_words
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.syntax import Tree, parse_expression, parse_query, walk

# A "key" has few values that recur, like the ids of devices. A "serial" gets a new value for each event, like the id of an order.
Role = Literal["key", "serial", "value"]

# Numeric ids begin here if their types allow it, so that they are unlikely to replace real rows.
FIRST_ID = 900_001
_GREATEST_ID = 10**12


@dataclass(frozen=True, slots=True)
class Domain:
    """The values that columns share if they have the same name, or if a view joins them.

    Attributes:
        name: the name of one of the columns, such as ``customer_id``.
        texts: the texts with which views and checks compare the columns.
        allowed_texts: the only ones that a ``CHECK (… IN …)`` allows, if there is one.
        ids: the numbers that fit into all the columns.
    """

    name: str
    role: Role = "value"
    texts: tuple[str, ...] = ()
    allowed_texts: tuple[str, ...] = ()
    ids: range = range(FIRST_ID, _GREATEST_ID)


def find_domains(tables: Mapping[str, SqlTable], selects: Iterable[str]) -> dict[str, Domain]:
    """Return the domain of each column by its `qualify_column`. ``selects`` are the queries of the views."""
    joined_names: list[list[str]] = []
    texts: dict[str, list[str]] = defaultdict(list)
    for tree, tables_by_alias in _list_trees(tables, selects):
        for part in walk(tree):
            joined_names += ([name.lower()] for name in part.get("using_columns", ()))
            operands = _list_equated(part)
            names = [_resolve_column(one["column_names"], tables_by_alias) for one in operands if "column_names" in one]
            if len(names) > 1:
                joined_names.append(names)
            elif names:
                texts[names[0]] += _list_texts(operands)

    columns: dict[str, list[tuple[SqlTable, SqlColumn]]] = defaultdict(list)
    for table in tables.values():
        for column in table.columns:
            columns[qualify_column(table, column.name)].append((table, column))
    groups = {name: {name} for name in columns}
    for names in joined_names:
        merged = {member for name in names for member in groups.get(name, ())}
        groups |= dict.fromkeys(merged, merged)

    domains = {}
    for name, group in groups.items():
        members = [member for one in sorted(group) for member in columns[one]]
        role = _choose_role(members)
        if role == "value" and any(name in names for names in joined_names):
            role = "key"
        domains[name] = Domain(
            min(group),
            role,
            tuple(dict.fromkeys(text for one in sorted(group) for text in texts[one])),
            _find_allowed_texts(members),
            _find_ids(members),
        )
    return domains


def qualify_column(table: SqlTable, column: str) -> str:
    """Return the name by which other tables would refer to a column: ``customer_id`` for the ``id`` of ``customers``."""
    if column.lower() != "id":
        return column.lower()
    name = table.name.lower()
    singular = f"{name.removesuffix('ies')}y" if name.endswith("ies") else name.removesuffix("s")
    return f"{singular}_id"


def find_serial_column(table: SqlTable) -> str | None:
    """Return the column that needs new values: the primary key of what happens once, or a part of the identity."""
    if len(table.primary_key) == 1:
        [name] = table.primary_key
        return name if find_subject(qualify_column(table, name)) in OCCURRENCES else None
    identity = [column for column in table.columns if column.name in table.identity_columns]
    if not identity or any(column.name == table.time or column.type in TIMESTAMPS for column in identity):
        return None
    # The one with the most values, and rather not the record key.
    return max(identity, key=lambda column: (min(_count_values(column), FIRST_ID), column.name != table.key)).name


def _list_trees(tables: Mapping[str, SqlTable], selects: Iterable[str]) -> Iterator[tuple[Tree, dict[str, SqlTable]]]:
    """Yield each query and each check, with the tables that it reads, by their aliases in lower case."""
    tables_by_name = {name.lower(): table for name, table in tables.items()}
    for tree in map(parse_query, selects):
        sources = [part for part in walk(tree) if part.get("table_name", "").lower() in tables_by_name]
        names = {source["alias"] or source["table_name"]: source["table_name"] for source in sources}
        yield tree, {alias.lower(): tables_by_name[name.lower()] for alias, name in names.items()}
    for name, table in tables_by_name.items():
        for check in table.checks:
            yield parse_expression(check.condition), {name: table}


def _list_equated(expression: Tree) -> list[Tree]:
    """Return the operands of ``=`` or ``IN``; none for any other part of a tree."""
    if expression.get("class") == "COMPARISON" and expression["type"] == "COMPARE_EQUAL":
        return [expression["left"], expression["right"]]
    return list(expression["children"]) if expression.get("type") == "COMPARE_IN" else []


def _list_texts(expressions: Iterable[Tree]) -> list[str]:
    literals = (expression.get("literal", {}) for expression in expressions)
    return [literal["text"] for literal in literals if literal.get("kind") == "STRING"]


def _resolve_column(path: Sequence[str], tables_by_alias: Mapping[str, SqlTable]) -> str:
    *aliases, name = (part.lower() for part in path)
    for alias, table in tables_by_alias.items():
        if aliases[-1:] in ([], [alias]) and any(column.name.lower() == name for column in table.columns):
            return qualify_column(table, name)
    return name


def _choose_role(members: Sequence[tuple[SqlTable, SqlColumn]]) -> Role:
    if any(column.name == find_serial_column(table) for table, column in members):
        return "serial"
    for table, column in members:
        is_id = list_words(column.name)[-1:] == ["id"]
        if is_id or column.name in (table.key, *table.primary_key):
            return "key"
    return "value"


def _find_allowed_texts(members: Sequence[tuple[SqlTable, SqlColumn]]) -> tuple[str, ...]:
    for table, column in members:
        for check in table.checks:
            condition = parse_expression(check.condition)
            if check.columns == (column.name,) and condition["type"] == "COMPARE_IN":
                return tuple(_list_texts(condition["children"]))
    return ()


def _find_ids(members: Sequence[tuple[SqlTable, SqlColumn]]) -> range:
    count = min(_count_values(column) for _, column in members)
    is_checked = any(column.name in check.columns for table, column in members for check in table.checks)
    return range(1 if is_checked or count < 2 * FIRST_ID else FIRST_ID, max(count, 2))


def _count_values(column: SqlColumn) -> int:
    """Return for how many different ids a column has room."""
    sql_type = parse_sql_type(column.type)
    if sql_type.labels:
        return len(sql_type.labels)
    if sql_type.name == "BOOLEAN":
        return 2
    if sql_type.name == "FLOAT":
        return 2**24
    if sql_type.bounds is None:
        return _GREATEST_ID
    return int(min(sql_type.bounds[1] // 10**sql_type.scale, _GREATEST_ID))
