"""Tells `fluvial apply` whether an edit only renames columns, by giving a view's plan the previous names. It uses no server.

Nodes number their columns, so only scans and results have names. If the plan with the old names has the deployed digest, the
edit has changed nothing else, and the view can continue its state.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from fluvial.base.transport.deployment import ViewRebuild
from fluvial.deployment.changes.views.edits.declarations import rename_columns
from fluvial.operations.apply.edits.view_columns import rename_layout
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.views.nodes import Fold, Node, Scan, ViewScan
from fluvial.stream_apps.plan.views.planned import OtherPlans, PlannedView

# By the name of a table or view, the previous names of its renamed columns, by their new ones.
OldNames = Mapping[str, Mapping[str, str]]


@dataclass(frozen=True, slots=True)
class Renames:
    """The old names of all columns that an edit renames, for tables and for views."""

    of_tables: OldNames
    of_views: OldNames

    def find_version(self, view: PlannedView, digests: Collection[str]) -> PlannedView | None:
        """Return the view's plan that matches all the ``digests`` once its renames are undone.

        Return None if there is no such plan, or if no rename concerns the view.
        """
        if not any(map(self.of_tables.get, view.tables)) and not any(self.of_views.get(one.name) for one in view.parts):
            return None
        return next((plan for plan in view.list_deployable_plans() if all(map(self.undo(plan).matches, digests))), None)

    def undo(self, view: PlannedView) -> PlannedView:
        """Return one plan of a view with the previous names."""
        return _PlanRenaming(self).rename_view(view)

    def rename_frozen_rows(self, view_name: str, rebuild: ViewRebuild) -> ViewRebuild:
        """Return an earlier rebuild of a view with the new name of the column that decides which rows are frozen."""
        if (frozen := rebuild.frozen_rows) is None:
            return rebuild
        new_names = {old: new for new, old in self.of_views.get(view_name, {}).items()}
        return replace(rebuild, frozen_rows=replace(frozen, column=new_names.get(frozen.column, frozen.column)))


class _PlanRenaming:
    """Renames each view and node once, because plans share these."""

    def __init__(self, renames: Renames) -> None:
        self._renames = renames
        self._views: dict[PlannedView, PlannedView] = {}
        self._nodes: dict[Node, Node] = {}

    def rename_view(self, view: PlannedView) -> PlannedView:
        if view not in self._views:
            self._views[view] = self._build_view(view)
        return self._views[view]

    def _build_view(self, view: PlannedView) -> PlannedView:
        names = self._renames.of_views.get(view.name, {})
        of_tables = {table: self._renames.of_tables.get(table, {}) for table in view.tables}
        return replace(
            view,
            declared=_rename_alert(view.declared, names),
            tables={name: rename_columns(table, of_tables[name]) for name, table in view.tables.items()},
            event_times={table: of_tables.get(table, {}).get(time, time) for table, time in view.event_times.items()},
            columns=tuple(replace(column, name=names.get(column.name, column.name)) for column in view.columns),
            key=tuple(names.get(name, name) for name in view.key),
            time=view.time and names.get(view.time, view.time),
            declared_layout=view.declared_layout and rename_layout(view.declared_layout, names),
            layout_without_option=view.layout_without_option and rename_layout(view.layout_without_option, names),
            nodes=tuple(map(self._rename_node, view.nodes)),
            outline_nodes=tuple(map(self._rename_node, view.outline_nodes)),
            other_plans=OtherPlans(),
        )

    def _rename_node(self, node: Node) -> Node:
        if node not in self._nodes:
            self._nodes[node] = self._rename_fields(replace(node, inputs=tuple(map(self._rename_node, node.inputs))))
        return self._nodes[node]

    def _rename_fields(self, node: Node) -> Node:
        if isinstance(node, ViewScan):
            scanned = self.rename_view(node.view)
            fields = _rename_values(node.fields, self._renames.of_views.get(node.view_name, {}))
            return replace(node, view=scanned, view_digest=scanned.plan_digest, fields=fields)
        if isinstance(node, Scan) and node.expires_by:
            names = self._renames.of_tables.get(node.table, {})
            node = replace(node, expires_by=names.get(node.expires_by, node.expires_by))
        if isinstance(node, Scan | Fold):
            return replace(node, fields=_rename_values(node.fields, self._renames.of_tables.get(node.traits.place, {})))
        return node


def _rename_values(fields: Mapping[str, str], names: Mapping[str, str]) -> dict[str, str]:
    return {column: names.get(name, name) for column, name in fields.items()}


def _rename_alert(view: View, names: Mapping[str, str]) -> View:
    if view.alert is None:
        return view
    value, bound = (name and names.get(name, name) for name in (view.alert.value, view.alert.bound))
    return replace(view, alert=replace(view.alert, value=value, bound=bound))
