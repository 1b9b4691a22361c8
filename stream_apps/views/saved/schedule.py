"""When optional rows are worth saving. Importing this loads neither DuckDB nor Arrow."""

from collections.abc import Collection, Sequence
from itertools import zip_longest

from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.folder import ViewFolder

# A scan reads fewer records quickly from the result topic.
MANY_RECORDS = 20_000
# Older records are saved however few they are, before Kafka deletes them.
MAX_UNSAVED_MS = HOUR_MS


def list_due_views(
    settings: Settings, storage: FileStorage, views: Collection[PlannedView], many_records: float
) -> list[str]:
    """Return the views with so many unsaved records, with old ones, or with files that must go. Blocking.

    Raises:
        FluvialError: Kafka or the storage does not answer.
    """
    logs = read_logs(settings, [view.result_topic for view in views]) if views else {}
    now_ms = settings.clients.now_ms()

    def is_due(view: PlannedView, log: Log) -> bool:
        saved = ViewFolder(storage, view.name).saved
        next_offsets = saved.next_offsets if saved else ()
        if log.has_deleted(next_offsets):
            return saved is not None
        if saved is not None and (not saved.is_continued_by(log) or saved.is_expiry_due(now_ms)):
            return True
        is_many = sum(log.end_offsets) - sum(next_offsets) >= many_records
        return is_many or _has_records_before(settings, view.result_topic, log, next_offsets, now_ms - MAX_UNSAVED_MS)

    return [view.name for view in views if view.result_topic in logs and is_due(view, logs[view.result_topic])]


def _has_records_before(settings: Settings, topic: str, log: Log, next_offsets: Sequence[int], time_ms: int) -> bool:
    """Return whether any record from some offsets on is older than a time."""
    bounds = enumerate(zip_longest(next_offsets, log.end_offsets, fillvalue=0))
    begins = {(topic, partition): begin for partition, (begin, end) in bounds if begin < end}
    if not begins:
        return False
    newer = KafkaAdmin.connect(settings.kafka).first_since(dict.fromkeys(begins, time_ms))
    return any(place not in newer or newer[place][0] > begin for place, begin in begins.items())
