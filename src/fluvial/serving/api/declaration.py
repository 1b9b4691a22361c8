"""What ``GET /v1/declaration`` returns: the views and tables that run, as far as the caller may read them."""

from pydantic import BaseModel, Field

from fluvial.base.query.read_statement import format_read_statement
from fluvial.base.web.keys import STATUS_PERMISSION, raw_name
from fluvial.serving.api.access import ReadAccess
from fluvial.serving.api.declared_graph import describe_graph
from fluvial.serving.api.graph_nodes import GraphNode
from fluvial.serving.api.view_series import ViewSeries, describe_series
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class DeclaredView(BaseModel):
    """A view that runs."""

    name: str
    sql: str | None = Field(
        description="its SELECT, which names other tables; null if the caller may not read `deployment-status`"
    )
    sql_types: dict[str, str] = Field(description="by column")
    cql: str = Field("", description="a statement that reads it from Cassandra")
    series: ViewSeries | None = Field(
        None, description="null unless its time is regular, or it has one row for each key"
    )


class DeclaredStoredTable(BaseModel):
    """A table of events or a changing table, which SQL can read."""

    name: str
    sql_types: dict[str, str] = Field(description="by column")


class DeclarationAnswer(BaseModel):
    """The views and tables that run."""

    views: list[DeclaredView] = []
    stored_tables: list[DeclaredStoredTable] = []
    graph: list[GraphNode] | None = Field(None, description="null if the caller may not read `deployment-status`")
    rules: list[str] = Field([], description="the alert rules whose alerts the caller may read")

    def visible_to(self, access: ReadAccess) -> "DeclarationAnswer":
        """Return the answer without anything that names a table which the caller may not read."""
        may_read_status = access.may_read(STATUS_PERMISSION)

        def restrict(view: DeclaredView) -> DeclaredView:
            series = view.series and view.series.restricted_to(access.may_read)
            return view.model_copy(update={"sql": view.sql if may_read_status else None, "series": series})

        return DeclarationAnswer(
            views=[restrict(view) for view in self.views if access.may_read(view.name)],
            stored_tables=[table for table in self.stored_tables if access.may_read(raw_name(table.name))],
            graph=self.graph if may_read_status else None,
            rules=self.rules if access.grant.may_read("alerts") else [],
        )


def describe_declaration(settings: Settings, catalog: Catalog) -> DeclarationAnswer:
    """Describe the views and tables that ``worker.pipelines`` selects."""
    views = catalog.select_views(settings.worker.pipelines)
    stored_tables = catalog.select_tables(settings.worker.pipelines)
    graph = describe_graph(catalog, views, stored_tables)
    series = describe_series(views)
    return DeclarationAnswer(
        views=[
            DeclaredView(
                name=view.name,
                sql=view.declared.text,
                sql_types=dict(view.layout.columns),
                cql=format_read_statement(view.layout, settings.cassandra.keyspace),
                series=series.get(view.name),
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
