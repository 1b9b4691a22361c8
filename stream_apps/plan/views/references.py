"""Finds the tables and views that a view reads, and where it names them.

A table can be named in ``FROM``, or as the first argument of a window macro such as ``tumble``. `locate` maps any part of the
tree to its place in the user's file, for error messages.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from fluvial.stream_apps.declare.sql.definitions import Location, View
from fluvial.stream_apps.plan.views.from_clause import macro_arguments
from fluvial.stream_apps.plan.views.syntax import Tree, parse_query, walk


@dataclass(frozen=True, slots=True)
class Reference:
    """A name in ``FROM``. Its ``path`` has several parts if it is written with dots and without quotes."""

    path: tuple[str, ...]
    location: Location

    @property
    def name(self) -> str:
        """The whole name."""
        return ".".join(self.path)


def locate(view: View, tree: Any) -> Location:
    """Return where a part of a view's syntax tree is written. Parts that the parser has made up have no position."""
    size = len(view.select.encode())
    offsets = (part.get("query_location", size) for part in walk(tree))
    return view.location.at_byte(view.select, next((offset for offset in offsets if offset < size), 0))


def find_references(view: View) -> list[Reference]:
    """Return the names that a view reads, without those of its own common table expressions."""
    return [Reference(path, locate(view, part)) for path, part in _search(parse_query(view.select), frozenset())]


def list_read_names(tree: Tree) -> set[str]:
    """Return the lower-case names of the tables and views that a syntax tree reads, without its own ``WITH`` queries."""
    return {".".join(path).lower() for path, _ in _search(tree, frozenset())}


def list_plain_tables(select: str) -> set[str]:
    """Return the lower-case names that directly follow ``FROM`` or ``JOIN``. In a macro, these are never parameters."""
    parts = walk(parse_query(select))
    return {part["table_name"].lower() for part in parts if part.get("type") == "BASE_TABLE"}


def _search(tree: Any, local_names: frozenset[str]) -> Iterator[tuple[tuple[str, ...], Tree]]:
    if isinstance(tree, list):
        for child in tree:
            yield from _search(child, local_names)
    if not isinstance(tree, dict):
        return
    if tree.get("type") == "RECURSIVE_CTE_NODE":
        local_names |= {tree["cte_name"].lower()}
    for entry in tree.get("cte_map", {}).get("map", ()):
        yield from _search(entry["value"], local_names)
        local_names |= {entry["key"].lower()}
    path = path_of(tree)
    if path and ".".join(path).lower().removeprefix("recurring.") not in local_names:
        yield path, tree
    yield from _search([child for key, child in tree.items() if key != "cte_map"], local_names)


def path_of(tree: Tree) -> tuple[str, ...]:
    """Return the parts of the name that a part of ``FROM`` reads; none for any other tree."""
    if tree.get("type") == "BASE_TABLE":
        return tuple(tree["qualified_name"]["path"])
    if tree.get("type") == "TABLE_FUNCTION" and (events := macro_arguments(tree["function"]).get("events")):
        return split_table_name(events)
    return ()


def split_table_name(argument: Tree) -> tuple[str, ...]:
    """Return the parts of the name that an argument gives to ``query_table``; none if it is no name and no text."""
    literal = argument.get("literal", {})
    names = [literal["text"]] if literal.get("kind") == "STRING" else argument.get("column_names")
    # It splits the name at its dots, even in quotes.
    return tuple(".".join(names).split(".")) if names else ()
