"""What the engine of pipelines adds to the tables that SQL can read."""

from collections.abc import Callable

from fluvial.base.facets import Facet
from fluvial.serving.sql.sources import Source
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class SqlFacet(Facet):
    """See `Facet`."""

    layer = "sql"

    def list_lookups(self, settings: Settings, catalog: Catalog) -> dict[str, Callable[[], Source]]:
        """Return what opens the versions of each lookup, by its name."""
        return {}
