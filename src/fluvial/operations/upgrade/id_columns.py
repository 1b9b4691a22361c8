"""Makes the ids in the rows of pipelines erasable.

The conversion of the pipelines of releases up to 0.6 into views copies their rows into generated tables. An erasure removes the
rows of all tables in which the column with the name of a field has the id. But a pipeline may have stored that id under another
name, as in the list of a `Top`. So the generated tables get a further column for each such field, with the field's name and a
list of the values that the row has from it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fluvial.base.formats.quoting import quote_name
from fluvial.operations.erase.id_fields import is_id_type
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import function_of, is_aggregate, parse_query, walk

_ID_LIST = "VARCHAR[]"
_SELECTING_AGGREGATES = frozenset(
    {"first", "last", "any_value", "min", "max", "mode", "list", "array_agg", "approx_top_k"}
    | {"arg_min", "arg_max", "argmin", "argmax", "min_by", "max_by"}
)
_BOOKKEEPING_COLUMNS = ("duplicates", "generation", "source_partition", "source_offset")


@dataclass(frozen=True, slots=True)
class IdColumns:
    """The columns of a generated table that can have ids.

    Attributes:
        types: the SQL type of each of its columns, without the lists.
        by_field: the columns that can have the values of each field that needs a list.
    """

    types: Mapping[str, str]
    by_field: Mapping[str, Sequence[str]]

    @property
    def stored_names(self) -> dict[str, str]:
        """The names under which columns are stored if a list takes their own name, by that own name."""
        return {name: f"stored_{name}" for name in self.types if name in self.by_field}

    @property
    def stored_types(self) -> dict[str, str]:
        """The SQL type of each column of the table, including the lists."""
        renamed = {self.stored_names.get(name, name): sql_type for name, sql_type in self.types.items()}
        return renamed | dict.fromkeys(self.by_field, _ID_LIST)

    def add_lists(self, select: str) -> str:
        """Return a query for the rows of the table, given one for its rows without the lists."""
        outputs = [
            f"given.{quote_name(name)} AS {quote_name(self.stored_names.get(name, name))}" for name in self.types
        ]
        for field, names in self.by_field.items():
            values = {f"given.{quote_name(name)}": self.types[name] for name in names}
            lists = (value if sql_type == _ID_LIST else f"[{value}::VARCHAR]" for value, sql_type in values.items())
            outputs.append(f"list_sort(list_distinct(flatten([{', '.join(lists)}]))) AS {quote_name(field)}")
        return f"SELECT {', '.join(outputs)} FROM ({select}) AS given"  # noqa: S608 -- all names are quoted


def find_id_columns(view: PlannedView, types: Mapping[str, str], key: Collection[str]) -> IdColumns:
    """Return which of some columns of a view's pipeline have values of other fields than the one with their name."""
    fields = {one.name: one.type for table in view.tables.values() for one in table.columns if is_id_type(one.type)}
    sources = _map_sources([one.select for one in (*view.upstream, view.declared)])
    view_columns = {column.name for column in view.columns}
    by_field = defaultdict[str, list[str]](list)
    for name, sql_type in types.items():
        if not is_id_type(sql_type) or name in _BOOKKEEPING_COLUMNS:
            continue
        is_text = not sql_type.endswith(("INT", "INTEGER"))
        # Nothing tells where a column comes from that the view no longer has.
        origins = _list_origins(name, sources) if name in view_columns or not is_text else fields.keys()
        for field in sorted(fields.keys() & origins - set(key)):
            by_field[field] += [name] if is_text or fields[field].endswith(("INT", "INTEGER")) else []
    return IdColumns(types, {field: names for field, names in by_field.items() if names not in ([], [field])})


def _map_sources(selects: Sequence[str]) -> dict[str, set[str]]:
    """Return the columns whose values each alias can pass on. Equal aliases in different queries count as one."""
    sources = defaultdict[str, set[str]](set)
    for part in (part for select in selects for part in walk(parse_query(select))):
        for item in part.get("select_list", ()):
            sources[item["alias"]].update(_list_passed_columns(item))
        if part.get("type") == "TABLE_FUNCTION":
            for alias in part.get("column_name_alias", ()):
                sources[alias].update(_list_passed_columns(part["function"]))
    return sources


def _list_passed_columns(tree: Any) -> Iterator[str]:
    """Yield the columns of an expression, except for those that it only counts, adds up, filters or sorts by."""
    if isinstance(tree, list):
        for child in tree:
            yield from _list_passed_columns(child)
    elif isinstance(tree, dict):
        if tree.get("class") == "COLUMN_REF":
            yield tree["column_names"][-1]
        elif not ("class" in tree and is_aggregate(tree)) or function_of(tree) in _SELECTING_AGGREGATES:
            yield from _list_passed_columns([one for name, one in tree.items() if name not in ("order_bys", "filter")])


def _list_origins(name: str, sources: Mapping[str, set[str]]) -> set[str]:
    origins = {name}
    while further := set().union(*(sources.get(one, ()) for one in origins)) - origins:
        origins |= further
    return origins
