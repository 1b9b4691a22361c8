"""Remembers where the parts of a rewritten query were written, so that errors point to the user's text.

An "origin" here is a file, line and column. The expansion of macros combines syntax trees from several texts, in which DuckDB's
byte offsets would be ambiguous. So `Origins.parse` replaces each offset by the index of an origin. `Origins.print` turns the
combined tree into a text, and returns a `MappedLocation`, which maps each position in that text back to its origin.
"""

import json
from bisect import bisect
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.plan.views.syntax import Tree, parse_query, print_query, walk

_PLACE = "query_location"
# What DuckDB gives the parts that its parser has made up.
_NOWHERE = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class MappedLocation(Location):
    """The origin of the byte ``offset`` of a printed query. Its parts begin at ``starts``, and come from ``origins``."""

    offset: int = 0
    starts: Sequence[int] = field(default=(), compare=False, repr=False)
    origins: Sequence[Location] = field(default=(), compare=False, repr=False)

    def after(self, text: str) -> Location:
        """Return the origin of the position that follows ``text`` in the printed query."""
        offset = self.offset + len(text.encode())
        origin = self.origins[bisect(self.starts, offset) - 1]
        return replace(self, file=origin.file, line=origin.line, column=origin.column, offset=offset)


def copy_tree(tree: Any) -> Any:
    """Return a copy that shares no part with a tree."""
    return json.loads(json.dumps(tree))


def without_origins(tree: Tree) -> Tree:
    """Return a copy of a generated tree without its offsets, so that it can be inserted into a tree with origins."""
    copy: Tree = copy_tree(tree)
    for part in _list_placed(copy):
        part[_PLACE] = _NOWHERE
    return copy


class Origins:
    """The origins of the parts of some trees."""

    def __init__(self) -> None:
        self._locations: list[Location] = []

    def parse(self, select: str, location: Location) -> Tree:
        """Return a new tree of a valid query that begins at a location."""
        query: Tree = copy_tree(parse_query(select))
        encoded = select.encode()
        offset = 0
        for part in sorted(_list_placed(query), key=lambda part: part[_PLACE]):
            location = location.after(encoded[offset : part[_PLACE]].decode(errors="ignore"))
            offset = part[_PLACE]
            part[_PLACE] = len(self._locations)
            self._locations.append(location)
        return query

    def locate(self, tree: Any, default: Location) -> Location:
        """Return where a part of such a tree is written."""
        return next((self._locations[part[_PLACE]] for part in _list_placed(tree)), default)

    def print(self, query: Tree, start: Location) -> tuple[str, Location]:
        """Return the text of such a tree, and the location at which that text begins."""
        select = print_query(query)
        # Parsing the text again may change the tree a little, so parts are paired among those that look alike.
        originals: defaultdict[str, deque[int]] = defaultdict(deque)
        for part in walk(query):
            if _PLACE in part:
                originals[_label(part)].append(part[_PLACE])
        origins = {0: start}
        for part in walk(parse_query(select)):
            if _PLACE in part and (numbers := originals[_label(part)]):
                number = numbers.popleft()
                if _NOWHERE not in (number, part[_PLACE]):
                    origins.setdefault(part[_PLACE], self._locations[number])
        starts = sorted(origins)
        locations = [origins[offset] for offset in starts]
        return select, MappedLocation(start.file, start.line, start.column, 0, starts, locations)


def _list_placed(tree: Any) -> Iterator[Tree]:
    return (part for part in walk(tree) if part.get(_PLACE, _NOWHERE) != _NOWHERE)


def _label(part: Tree) -> str:
    return repr([part.get(key) for key in ("type", "function_name", "column_names", "table_name", "literal")]).lower()
