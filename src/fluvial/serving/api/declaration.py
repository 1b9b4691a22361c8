"""What ``GET /v1/declaration`` returns: the pipelines that run, as far as the caller may read them."""

from pydantic import BaseModel, Field

from fluvial.base.query.read_statement import format_read_statement
from fluvial.base.web.keys import STATUS_PERMISSION, raw_name
from fluvial.serving.api.access import ReadAccess, series_by_id
from fluvial.serving.api.declared_graph import describe_graph
from fluvial.serving.api.declared_tables import RAW_READINGS, DeclaredTable
from fluvial.serving.api.engine import ApiFacet
from fluvial.serving.api.graph_nodes import GraphNode
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import SHIPPED_TABLES
from fluvial.stream_apps.plan.graph import Catalog

# The shipped pipeline with the latest of the raw readings.
_LATEST_READINGS = "sensor_latest"


class DeclaredView(BaseModel):
    """A view that runs."""

    name: str
    sql: str | None = Field(
        description="its SELECT, which names other tables; null if the caller may not read `deployment-status`"
    )
    sql_types: dict[str, str] = Field(description="by column")
    cql: str = Field("", description="a statement that reads it from Cassandra")


class DeclaredStoredTable(BaseModel):
    """A table of events or a changing table, which SQL can read."""

    name: str
    sql_types: dict[str, str] = Field(description="by column")


class DeclarationAnswer(BaseModel):
    """The pipelines and views that run."""

    tables: list[DeclaredTable] = []
    views: list[DeclaredView] = []
    stored_tables: list[DeclaredStoredTable] = []
    graph: list[GraphNode] | None = Field(None, description="null if the caller may not read `deployment-status`")
    rules: list[str] = Field([], description="the alert rules whose alerts the caller may read")

    def visible_to(self, access: ReadAccess) -> "DeclarationAnswer":
        """Return the answer without anything that names a table which the caller may not read."""

        def readable(name: str | None) -> str | None:
            return name if name is not None and access.may_read(name) else None

        tables = [
            table.model_copy(
                update={
                    "rollups": list(filter(access.may_read, table.rollups)),
                    "latest": readable(table.latest),
                    "columns": [c.model_copy(update={"items_table": readable(c.items_table)}) for c in table.columns],
                }
            )
            for table in self.tables
            if access.may_read(table.name)
        ]
        return DeclarationAnswer(
            tables=tables,
            views=[
                view if access.may_read(STATUS_PERMISSION) else view.model_copy(update={"sql": None})
                for view in self.views
                if access.may_read(view.name)
            ],
            stored_tables=[table for table in self.stored_tables if access.may_read(raw_name(table.name))],
            graph=self.graph if access.may_read(STATUS_PERMISSION) else None,
            rules=self.rules if access.grant.may_read("alerts") else [],
        )


def describe_declaration(settings: Settings, catalog: Catalog) -> DeclarationAnswer:
    """Describe the pipelines of ``worker.pipelines``; those of the user come before the shipped ones."""
    pipelines = sorted(catalog.select(settings.worker.pipelines), key=lambda pipeline: pipeline.name in SHIPPED_TABLES)
    names = {pipeline.name for pipeline in pipelines}
    tables = catalog.load_facet(ApiFacet).describe_tables(pipelines, series_by_id(catalog, "").tables)
    views = catalog.select_views(settings.worker.pipelines)
    stored_tables = catalog.select_tables(settings.worker.pipelines)
    graph = describe_graph(catalog, pipelines, views, stored_tables)
    if settings.sink.raw_readings:
        tables.append(
            RAW_READINGS.model_copy(update={"latest": _LATEST_READINGS if _LATEST_READINGS in names else None})
        )
    return DeclarationAnswer(
        tables=tables,
        views=[
            DeclaredView(
                name=view.name,
                sql=view.declared.text,
                sql_types=dict(view.layout.columns),
                cql=format_read_statement(view.layout, settings.cassandra.keyspace),
            )
            for view in views
        ],
        stored_tables=[
            DeclaredStoredTable(name=table.name, sql_types={column.name: column.type for column in table.columns})
            for table in stored_tables
        ],
        graph=graph,
        rules=[node.name for node in graph if node.kind == "rule"],
    )
