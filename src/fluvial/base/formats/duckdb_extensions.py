"""Explains DuckDB's errors about its extensions. DuckDB advises installing them, which no database of fluvial can do."""

import re
from typing import NamedTuple

_IN_EXTENSION = re.compile(
    r'(?P<kind>\w+) with name "(?P<name>[^"]+)" is not in the catalog, but it exists in the (?P<extension>\w+) extension'
)
_UNKNOWN = re.compile(r"(?P<kind>Function|Type) with name (?P<name>\w+) does not exist")
# The names that DuckDB does not attribute to an extension, including those of PostGIS.
_NAMES_BY_EXTENSION = {
    "spatial": re.compile(r"function st_\w+|type (geography|wkb_blob|(point|linestring|polygon|box)_[234]df?)"),
    "h3": re.compile(r"function h3_\w+"),
}
GEOGRAPHY_HINT = (
    "keep longitude and latitude as DOUBLE columns, and use the macros of examples/recipes.md#a-geofence, "
    "or a Python function (docs/python.md)"
)
_HINTS = {
    "spatial": GEOGRAPHY_HINT,
    "inet": "write VARCHAR for an address, and compute with it in a Python function (docs/python.md)",
}
_OTHER_HINT = "write it with built-in functions, or as a Python function (docs/python.md)"


class MissingExtension(NamedTuple):
    """What to say about the function or type ``name``."""

    name: str
    problem: str
    hint: str


def explain_missing_extension(message: str) -> MissingExtension | None:
    """Return the problem and the way out, if an error of DuckDB is about a function or type of an extension."""
    if (match := _IN_EXTENSION.search(message) or _UNKNOWN.search(message)) is None:
        return None
    subject = f"{match['kind'].lower()} {match['name']}"
    guesses = (extension for extension, names in _NAMES_BY_EXTENSION.items() if names.fullmatch(subject.lower()))
    if (extension := match.groupdict().get("extension") or next(guesses, None)) is None:
        return None
    problem = f"the {subject} needs an extension of DuckDB ({extension}), and fluvial cannot load extensions"
    return MissingExtension(match["name"], problem, _HINTS.get(extension, _OTHER_HINT))
