"""Finds a declared lookup by the name that a user has given."""

from collections.abc import Mapping

from fluvial.errors import FluvialError


class LookupsError(FluvialError):
    """A lookup is not declared, or versions are invalid; nothing was changed."""


def find_lookup[Lookup](lookups: Mapping[str, Lookup], name: str) -> Lookup:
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
