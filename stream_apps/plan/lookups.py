"""Finds a declared lookup by the name that a user has given."""

from collections.abc import Mapping
from typing import TypeVar

from fluvial.errors import FluvialError

_Lookup = TypeVar("_Lookup")


class LookupsError(FluvialError):
    """A lookup is not declared, or versions are invalid; nothing was changed."""


def find_lookup(lookups: Mapping[str, _Lookup], name: str) -> _Lookup:
    """Return a declared lookup.

    Raises:
        LookupsError: there is none of this name.
    """
    if name not in lookups:
        declared = f"declared lookups: {', '.join(sorted(lookups))}"
        raise LookupsError(
            f"unknown lookup {name!r}",
            hint=declared if lookups else "declare a Lookup, and name its file in worker.declarations",
        )
    return lookups[name]
