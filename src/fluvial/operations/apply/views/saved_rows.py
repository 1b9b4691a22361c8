"""Saves the Cassandra tables of views as files in the storage, after a rebuild, an upgrade or a gap.

Workers then keep these files up to date. A view whose events expire needs them, because its rows cannot be computed again. For
other views they are optional, and only speed up scans. All functions block.

A view's history has a "gap" here if it does not have all rows. It is "settled" unless the view is removed, or its rows are moving
into a new generation.
"""

import logging
from collections.abc import Collection, Iterable
from functools import partial

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.query.views.versions import scan_versions
from fluvial.base.results.layout import ViewLayout
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.stores.view_rows import find_lost_views
from fluvial.errors import StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints, open_storage
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.entries import convert_scanned_rows
from fluvial.stream_apps.views.saved.folder import SavedRows, ViewFolder, retry_if_replaced
from fluvial.stream_apps.views.saved.history import RowHistory, read_declared_history
from fluvial.stream_apps.views.saved.saving import replace_rows

log = logging.getLogger(__name__)


def save_tables(
    settings: Settings, views: Iterable[PlannedView], rebuilt_names: Collection[str], report: ReportProgress
) -> None:
    """Save the tables of the views that are rebuilt, or have no saved rows that workers can continue.

    Raises:
        FluvialError: a server fails, or a table has lost rows since the plan was made.
    """
    storage = open_storage(settings, KafkaAdmin.connect(settings.kafka))
    if storage is None or not storage.has_marker():  # the first worker sets it up
        return
    for view in views:
        history = read_declared_history(settings, storage, view.layout)
        assert history.folder is not None
        history.folder.require_rows()
        needs_table = bool(history.gap) or not history.saved.origin
        if view.name not in rebuilt_names and not (needs_table and history.is_settled):
            continue
        is_comparable = history.saved.runs and not history.gap
        if is_comparable and find_lost_views(settings, storage, [view]):
            raise ChangeError(f"the table of {view.name} has lost rows since the plan was made", hint=APPLY_HINT)
        open_checkpoints(settings).refuse_outdated_storage()  # it may have been moved during a rebuild
        report(ProgressUpdate(view.name, "saving its rows in storage.url"))
        retry_if_replaced(partial(_save_table, settings, storage, view.layout))
        report(ProgressUpdate.finished(view.name, "its rows are saved"))


def save_optional_table(settings: Settings, storage: FileStorage, layout: ViewLayout, report: ReportProgress) -> None:
    """Save the table of a view for scans, unless its result topic has all that its files lack."""

    def save() -> None:
        history = read_declared_history(settings, storage, layout)
        assert history.folder is not None
        if history.gap and history.is_settled:
            report(ProgressUpdate(layout.name, "saving its rows in storage.url"))
            history.folder.is_optional = True
            _replace_by_table(settings, history, layout)
            report(ProgressUpdate.finished(layout.name, "its rows are saved"))

    retry_if_replaced(save)


def drop_saved_rows(settings: Settings, names: Iterable[str]) -> None:
    """Delete the saved rows of dropped views."""
    if (storage := open_storage(settings, KafkaAdmin.connect(settings.kafka))) is not None:
        for name in names:
            ViewFolder(storage, name).drop()


def _save_table(settings: Settings, storage: FileStorage, layout: ViewLayout) -> None:
    _replace_by_table(settings, read_declared_history(settings, storage, layout), layout)


def _replace_by_table(settings: Settings, history: RowHistory, layout: ViewLayout) -> None:
    assert history.folder is not None
    storage = history.folder.storage
    # The table has all records before these offsets. Later ones that it has too are merely read again.
    positions = GroupProgress(settings.kafka).positions(settings.sink.group, [history.topic])
    offsets = tuple(max(position.committed, position.begin) for position in positions)
    saved = SavedRows(
        layout, history.generation, history.log.topic_id, offsets, settings.clients.now_ms(), origin=storage.root
    )
    with cassandra_errors(), connected(settings.cassandra, "write") as session:
        parts = scan_versions(session, settings.cassandra.keyspace, layout, layout.cql_types)
        replace_rows(
            history.folder, saved, (convert_scanned_rows(layout, cells) for cells in parts), settings.clients.now_ms()
        )


def discard_optional_rows(settings: Settings, names: Collection[str]) -> None:
    """Discard the optional saved rows of rebuilt views. After a set-back of Kafka, even their offsets would be wrong."""
    storage = _open_storage(settings) if names else None
    if storage is None:
        return

    def discard(name: str) -> None:
        folder = ViewFolder(storage, name)
        if folder.is_optional and folder.saved is not None:
            folder.discard()

    for name in names:
        retry_if_replaced(partial(discard, name))


def repair_optional_rows(settings: Settings, views: Collection[PlannedView], report: ReportProgress) -> None:
    """Save the tables of the views whose files and result topics together lack rows."""
    storage = _open_storage(settings) if views else None
    if storage is None:
        return
    logs = read_logs(settings, [view.result_topic for view in views])
    try:
        for view in (view for view in views if view.result_topic in logs):
            topic = logs[view.result_topic]
            folder = ViewFolder(storage, view.name)
            saved = folder.saved
            has_gap = topic.has_deleted(saved.next_offsets if saved else ()) or (
                saved and not saved.is_continued_by(topic)
            )
            if has_gap and (folder.is_optional or not folder.version) and storage.has_marker():
                save_optional_table(settings, storage, view.layout, report)
    except StorageError as error:
        log.warning("scans of some views will read Cassandra: %s", error)


def _open_storage(settings: Settings) -> FileStorage | None:
    return open_storage(settings, KafkaAdmin.connect(settings.kafka)) if settings.storage.url else None
