"""Decides when a worker writes expiry marks, which move a table's horizon.

Only the written records have an effect, so this decision may use clocks and declarations. Nothing expires during a table's first
import, or while a view of the table is stopped. A table's history (`TableHistory`) has its horizon, and the times of its records.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.formats.durations import DAY_MS
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER, compute_horizon
from fluvial.stream_apps.views.tables.history import TableHistory, find_accepted_retention
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.stream_apps.worker.shared_state import SOURCE_HISTORY
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)

# The first import has ended when no expired event has come for so long, or for the retention if that is shorter.
IMPORT_PAUSE_MS = DAY_MS
# Otherwise, one device with a wrong clock would keep a table from ever expiring.
MAX_IMPORT_MS = 7 * DAY_MS


class ExpiryPacer:
    """Chooses one worker's expiry marks. A table's first goes to all partitions, because others' may never get an event."""

    def __init__(self) -> None:
        self._written_horizons: dict[tuple[str, int], int] = {}
        self._reported_horizons: dict[tuple[str, int], int] = {}

    def list_marks(
        self, stages: Iterable[PartitionStage], partitions: Mapping[str, int], now_ms: int
    ) -> list[EncodedRecords]:
        """Return the marks to publish at a time that the brokers' clocks have passed. The stages may be running."""
        by_topic = defaultdict[str, list[PartitionStage]](list)
        for stage in stages:
            if any(step.table.retention_ms for step in stage.plan.tables):
                by_topic[stage.plan.topic].append(stage)
        marks = []
        for topic, own in by_topic.items():
            with isolated(topic):
                marks.append(self._mark_table(own, partitions[topic], now_ms))
        return [records for records in marks if records is not None]

    def _mark_table(self, stages: Sequence[PartitionStage], partitions: int, now_ms: int) -> EncodedRecords | None:
        # These load DuckDB and Arrow.
        from fluvial.stream_apps.views.messages.forwarded_marks import via_router
        from fluvial.stream_apps.views.messages.marks import mark_record
        from fluvial.stream_apps.views.runtime.table_operator import TableOperator

        plan = stages[0].plan
        table = plan.tables[0].table
        histories = [operator.table.history for stage in stages for operator in stage.operators_of(TableOperator)]
        accepted_ms = find_accepted_retention(table.name, histories, stages[0].rebuilds.deployment)
        if not accepted_ms:
            return None
        retention_ms = max(accepted_ms, table.retention_ms)
        horizons = [history.horizon_ms for history in histories]
        has_unread_records = any(stage.is_backlog or stage.is_catching_up for stage in stages)
        has_rows = any(history.periods for history in histories)
        if not any(horizons) and (not has_rows or has_unread_records or _is_importing(histories, retention_ms, now_ms)):
            return None
        horizon_ms = compute_horizon(now_ms, retention_ms)
        behind = [stage for stage, own_ms in zip(stages, horizons, strict=True) if own_ms < horizon_ms]
        numbers = [stage.partition for stage in behind if not self._must_wait(stage, horizon_ms)]
        if not any(horizons):
            numbers = list(range(partitions)) if len(numbers) == len(stages) else []
        due = [number for number in numbers if self._written_horizons.get((plan.topic, number), 0) < horizon_ms]
        self._written_horizons |= {(plan.topic, number): horizon_ms for number in due}
        marks = [mark_record(plan, number, RETENTION_HEADER, b"%d" % retention_ms) for number in due]
        return via_router(plan, marks) if marks else None

    def _must_wait(self, stage: PartitionStage, horizon_ms: int) -> bool:
        """Return whether expiry must wait for stopped views, and log why.

        A view that misses a mark can only get the expired events from the log, which Kafka may delete.
        """
        from fluvial.stream_apps.views.runtime.table_operator import TableOperator
        from fluvial.stream_apps.views.runtime.view_operator import ViewOperator

        if names := _list_stopped_views(stage):
            remedy = f"these views run again, or `fluvial apply` removes them: {', '.join(names)}"
        elif any(operator.rescued_states for operator in stage.operators_of(TableOperator)):
            if stage.operators_of(ViewOperator):  # they run again, and soon share the table, which ends the wait
                return True
            remedy = "`fluvial apply` has rebuilt the table or its views, whose checkpoints are lost"
        else:
            return False
        place = (stage.plan.topic, stage.partition)
        if self._reported_horizons.get(place, 0) < horizon_ms:
            self._reported_horizons[place] = horizon_ms
            log.warning("%s[%d]: no events expire until %s", *place, remedy)
        return True


def _is_importing(histories: Sequence[TableHistory], retention_ms: int, now_ms: int) -> bool:
    first_ms = min(history.periods[0].first_ms or 0 for history in histories if history.periods)
    last_ms = max(first_ms, *(history.imported_ms for history in histories))
    return now_ms < min(last_ms + min(retention_ms, IMPORT_PAUSE_MS), first_ms + MAX_IMPORT_MS)


def _list_stopped_views(stage: PartitionStage) -> list[str]:
    """Return the views of a table that are paused or left out, and that `fluvial apply` has not removed."""
    removed = {name for name, rebuild in stage.rebuilds.deployment.rebuilds.items() if rebuild.status == "removed"}
    left_out = {name for name, component in stage.codec.left_out.items() if SOURCE_HISTORY in component}
    paused = {branch.step.name for branch in stage.branches if branch.pause}
    return sorted(paused | (left_out - removed))
