"""Deletes or republishes the rows that a view's Cassandra table has from before a rebuild.

`fluvial apply` publishes both to the result topic, and the sinks write them. Frozen rows are published again in the new
generation, or taken from a snapshot in an undo. All other rows of earlier generations are deleted.
"""

from collections.abc import Callable, Iterable

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.records import Mask
from fluvial.base.formats.row_versions import last_version
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import EXACT
from fluvial.base.results.rows import find_expired, restore_rows
from fluvial.base.transport.deployment import DeploymentRecord, FrozenRows
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.deployment.changes.stored_rows import KeyspaceReader, numbers
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.result_records import cells_to_records, publish_deletions
from fluvial.stream_apps.views.runtime.frozen_rows import find_frozen


async def delete_old_view_rows(
    kafka: KafkaSettings,
    view: PlannedView,
    deployment: DeploymentRecord,
    stored: KeyspaceReader,
    encoder: Encoder,
    report: Callable[[int], None],
) -> int:
    """Publish the deletion of earlier generations' rows that are not frozen, reporting the number so far, and return it.

    Raises:
        QueryError, PublishError: a server does not answer.
    """
    generation = deployment.generation(view.name)
    rebuild = deployment.view_rebuild(view.name)
    frozen = None if rebuild.has_restored_rows else rebuild.frozen_rows
    layout = view.layout
    deleted = 0
    async with open_publisher(kafka) as publisher:
        for rows in stored.scan_view(view.name, layout.cql_types if frozen else ()):
            is_old = numbers(rows, VERSION) <= last_version(generation - 1)
            if frozen is not None:
                is_kept = is_old & find_lasting(view, rows, frozen, kafka.clients.now_ms())
                await publish_frozen_rows(
                    publisher, encoder, view, rows.filter(is_kept).drop_columns(VERSION), generation
                )
                is_old &= ~is_kept
            if count := int(is_old.sum()):
                # The last version before the generation: a row that the workers write meanwhile stays.
                versions = np.full(count, last_version(generation - 1))
                await publish_deletions(publisher, encoder, view, rows.filter(is_old), versions)
                deleted += count
                report(deleted)
    return deleted


async def publish_restored_rows(
    kafka: KafkaSettings, view: PlannedView, deployment: DeploymentRecord, parts: Iterable[pa.Table], encoder: Encoder
) -> None:
    """Publish the frozen rows among the saved ones of a snapshot, as the first rows of a rebuild."""
    frozen = deployment.view_rebuild(view.name).frozen_rows
    assert frozen is not None
    async with open_publisher(kafka) as publisher:
        for entries in parts:
            cells = entries.filter(find_lasting(view, entries, frozen, kafka.clients.now_ms())).select(
                list(view.layout.cql_types)
            )
            await publish_frozen_rows(publisher, encoder, view, cells, deployment.generation(view.name))


def find_lasting(view: PlannedView, cells: pa.Table, frozen: FrozenRows, now_ms: int) -> Mask:
    """Return which rows are frozen, and within the view's own retention."""
    times = restore_rows(view.layout, cells.select([frozen.column, EXACT]))
    return find_frozen(times, frozen) & ~find_expired(view.layout, cells, now_ms)


async def publish_frozen_rows(
    publisher: Publisher, encoder: Encoder, view: PlannedView, cells: pa.Table, generation: int
) -> None:
    """Give frozen rows the first version of a generation. Only a write applies a changed retention of the view to them."""
    if len(cells):
        records = cells_to_records(view, cells, generation, 0)
        await (await publisher.publish(records.topic, records.keys, encoder.encode(records.columns)))
