"""After a rebuild, delete the rows and withdraw the alerts that it has not written again."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.fields import RecordSchema
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import Column
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import PipelineRebuild
from fluvial.base.transport.publisher import open_publisher
from fluvial.deployment.changes.stored_rows import ALL_TIMES, LATEST_MS, KeyspaceReader, numbers
from fluvial.pipelines.operators.alerts.corrections.messages import request_records
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.arrow_rows import as_columns
from fluvial.serving.alerts.publishing import publish_alerts
from fluvial.serving.alerts.stored import TABLE as ALERTS_TABLE
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import WITHDRAWN
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import encode_deletions

# Returns the least event time that a rebuild has read, or any that is at most the given one.
FindEarliest = Callable[[int], int]


class OldRows:
    """The rows of older generations in the range that a finished rebuild has computed. Methods block."""

    def __init__(
        self,
        settings: Settings,
        rows: KeyspaceReader,
        rebuild: PipelineRebuild,
        generation: int,
        find_earliest: FindEarliest,
    ) -> None:
        self._settings = settings
        self._rows = rows
        self._rebuild = rebuild
        self._generation = generation
        self._find_earliest = find_earliest
        self._earliest_ms = LATEST_MS
        self._is_earliest_exact = False

    def delete(
        self,
        pipeline: PlannedPipeline,
        plan: TopicPlan,
        schema: RecordSchema,
        encoder: Encoder,
        report: Callable[[int], None],
    ) -> int:
        """Publish their deletion, reporting the number so far, and return it. ``schema`` and ``encoder`` are the result topic's.

        ``plan`` is that of the pipeline's source.

        Raises:
            QueryError, PublishError, TransportError: a server does not answer.
        """
        partitions = range(partition_counts(self._settings.kafka, {plan.topic})[plan.topic])

        async def publish(columns: dict[str, Column]) -> None:
            deletions = encode_deletions(pipeline, encoder, columns)
            async with open_publisher(self._settings.kafka) as publisher:
                await (await publisher.publish_records(deletions.topic, deletions.records))
                # Corrections of alerts may have read these rows. Their keys can be in other partitions by now.
                request = partial(request_records, plan, pipeline, generation=self._generation, rows=columns)
                if requests := [record for partition in partitions for record in request(partition=partition)]:
                    await (await publisher.publish_records(plan.topic, requests))

        deleted = 0
        names = (*pipeline.key, "window_start", "window_end", "source_partition")
        fields = [field for field in schema["fields"] if field["name"] in names]
        for rows in self._select(pipeline.name):
            # The last timestamp before the generation: a row that the workers write meanwhile stays.
            origin = {"generation": self._generation - 1, "source_offset": MAX_OFFSET}
            columns = as_columns(rows, {"fields": fields})
            asyncio.run(publish(columns | {name: longs(np.full(len(rows), n)) for name, n in origin.items()}))
            deleted += len(rows)
            report(deleted)
        return deleted

    def withdraw_alerts(self) -> int:
        """Withdraw the alerts of the rebuild's alert rules, and return their number, with those that workers have withdrawn.

        Raises:
            QueryError, PublishError: a server does not answer.
        """
        if not self._rebuild.rules:
            return 0
        rules = pa.array(list(self._rebuild.rules), pa.string())
        is_withdrawn_anew = (pc.field("state") == WITHDRAWN) & (pc.field("generation") >= self._generation)
        by_workers = pc.field("rule").isin(rules) & is_withdrawn_anew
        withdrawn = sum(len(rows.filter(by_workers)) for rows in self._rows.scan(ALERTS_TABLE))
        for rows in self._select(ALERTS_TABLE):
            alerts = rows.filter(pc.and_(pc.is_in(rows["rule"], rules), pc.not_equal(rows["state"], WITHDRAWN)))
            change = {"state": WITHDRAWN, "generation": self._generation, "source_offset": 0}
            if len(alerts):
                asyncio.run(publish_alerts(self._settings, [alert | change for alert in alerts.to_pylist()]))
            withdrawn += len(alerts)
        return withdrawn

    def _select(self, table: str) -> Iterator[pa.Table]:
        begin = self._rebuild.deletes_from
        keeps_below = self._rebuild.keeps_below
        if keeps_below >= self._generation:
            return
        for part in self._rows.scan(table, ALL_TIMES if begin is None else WindowRange(begin, LATEST_MS)):
            generations = numbers(part, "generation")
            rows = part.filter((generations >= keeps_below) & (generations < self._generation))
            if len(rows) and begin is None:
                rows = self._since_first_event(rows)
            if len(rows):
                yield rows

    def _since_first_event(self, rows: pa.Table) -> pa.Table:
        """Leave out rows from before the log's first event: they are of an earlier topic, and nothing has replaced them."""
        ends = numbers(rows, "window_end")
        if ends.min() <= self._earliest_ms and not self._is_earliest_exact:
            self._earliest_ms = self._find_earliest(int(ends.min()) - 1)
            self._is_earliest_exact = self._earliest_ms >= int(ends.min())
        return rows.filter(ends > self._earliest_ms)
