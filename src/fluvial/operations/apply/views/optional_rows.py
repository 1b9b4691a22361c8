"""What `fluvial apply` does for the saved rows that only scans need. All functions block. Importing this does not load DuckDB."""

import logging
from collections.abc import Collection
from functools import partial

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.errors import StorageError
from fluvial.operations.apply.views.saved_rows import save_optional_table
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.folder import ViewFolder, retry_if_replaced

log = logging.getLogger(__name__)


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
