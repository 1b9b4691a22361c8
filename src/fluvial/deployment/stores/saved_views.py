"""Checks the views that cannot be computed again because their events expire, for commands that look for lost rows.

The saved rows of such a view are the only other copy of its frozen rows. Importing this does not load DuckDB.
"""

from collections.abc import Iterable, Sequence

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.stores.losses import Loss, describe_lost_table
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests, select_saved_views


class SavedViews:
    """Selects the views that need saved rows, and checks them. Blocking; raises `FluvialError`.

    ``manifests`` describe the newest checkpoints, and are read unless they are given.

    Attributes:
        views: the given views that need saved rows.
        storage: where these rows are; None without ``storage.url`` or without views.
    """

    def __init__(
        self, settings: Settings, views: Sequence[PlannedView], manifests: Iterable[Manifest] | None = None
    ) -> None:
        self._settings = settings
        has_storage = views and settings.storage.url
        self.storage = open_storage(settings, KafkaAdmin.connect(settings.kafka)) if has_storage else None
        if manifests is None:
            manifests = read_manifests(settings) if views else ()
        manifests = list(manifests)
        self.views = select_saved_views(views, self.storage, manifests)
        self._names_with_horizon = list_views_with_horizon(manifests)

    def add_losses(self, losses: Sequence[Loss]) -> list[Loss]:
        """Return ``losses``, which the sinks' progress records show, plus the tables that lack some of their saved rows."""
        lost_names = {loss.view for loss in losses if loss.kind == "table lost"}
        views = [view for view in self.views if view.name not in lost_names]
        if not views:
            return list(losses)
        from fluvial.deployment.stores.view_rows import find_lost_views  # loads DuckDB

        names = find_lost_views(self._settings, self.storage, views, self._names_with_horizon)
        return [*(describe_lost_table(self._settings.cassandra.keyspace, name, 0) for name in names), *losses]

    def find_gaps(self) -> dict[str, str]:
        """Return why a loss of Cassandra would cost frozen rows, by view."""
        if self.storage is None:
            return {view.name: "storage.url is not set" for view in self.views}
        from fluvial.stream_apps.views.saved.history import read_declared_history  # loads DuckDB

        histories = {view.name: read_declared_history(self._settings, self.storage, view.layout) for view in self.views}
        return {name: history.gap for name, history in histories.items() if history.gap}
