"""The stored versions of lookups: one topic each, with one partition and without retention."""

from fluvial.errors import FluvialError
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.stream_apps.plan.graph import Catalog


class LookupsError(FluvialError):
    """A lookup is not declared, or versions are invalid; nothing was changed."""


def find_lookup(catalog: Catalog, name: str) -> Lookup:
    """Return a declared lookup.

    Raises:
        LookupsError: there is none of this name.
    """
    if name not in catalog.lookups:
        declared = f"declared lookups: {', '.join(sorted(catalog.lookups))}"
        raise LookupsError(
            f"unknown lookup {name!r}",
            hint=declared if catalog.lookups else "declare a Lookup, and name its file in worker.declarations",
        )
    return catalog.lookups[name]
