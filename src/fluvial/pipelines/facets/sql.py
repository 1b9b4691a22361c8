"""What pipelines add to the tables that SQL can read."""

from collections.abc import Callable
from functools import partial

from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.plan.graph import graph_of
from fluvial.serving.sql.engine import SqlFacet
from fluvial.serving.sql.sources import Source, WholeTable
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class PipelineSqlTables(SqlFacet):
    """See `SqlFacet`."""

    def list_lookups(self, settings: Settings, catalog: Catalog) -> dict[str, Callable[[], Source]]:
        return {name: partial(_open, settings, catalog, lookup) for name, lookup in graph_of(catalog).lookups.items()}


def _open(settings: Settings, catalog: Catalog, lookup: Lookup) -> Source:
    # This loads the clients of Kafka and the registry.
    from fluvial.pipelines.lookups.versions import read_versions, versions_schema

    return WholeTable(versions_schema(lookup), partial(read_versions, settings, catalog, lookup.name))


FACET = PipelineSqlTables()
