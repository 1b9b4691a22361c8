"""After the rebuild of a view, delete the rows that it has not written again."""

from collections.abc import Callable

import pyarrow as pa

from fluvial.formats.avro.encoder import Encoder
from fluvial.formats.columnar.arrow import arrow_type
from fluvial.operations.rebuild.stored_rows import StoredRows, numbers
from fluvial.settings import KafkaSettings
from fluvial.storage.log.versions import MAX_OFFSET, last_version
from fluvial.stream_apps.encoding import as_deletions
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.read.versions import VERSION
from fluvial.stream_apps.views.results.layout import ALL_EXACT, EXACT
from fluvial.stream_apps.views.results.records import cells_to_records
from fluvial.transport.publisher import Publisher


async def delete_old_view_rows(
    kafka: KafkaSettings,
    view: PlannedView,
    generation: int,
    stored: StoredRows,
    encoder: Encoder,
    report: Callable[[int], None],
) -> int:
    """Publish the deletion of all rows below a generation, reporting the number so far, and return it.

    Raises:
        QueryError, PublishError: a server does not answer.
    """
    deleted = 0
    async with Publisher(kafka) as publisher:
        for rows in stored.scan_view(view.name):
            keys = rows.filter(numbers(rows, VERSION) <= last_version(generation - 1))
            if not len(keys):
                continue
            # The last version before the generation: a row that the workers write meanwhile stays.
            records = cells_to_records(view, _with_blank_cells(view, keys), generation - 1, MAX_OFFSET)
            deletions = as_deletions(records.topic, records.keys, encoder.encode(records.columns))
            await (await publisher.publish_records(deletions.topic, deletions.records))
            deleted += len(keys)
            report(deleted)
    return deleted


def _with_blank_cells(view: PlannedView, keys: pa.Table) -> pa.Table:
    cells = {
        name: keys[name] if name in keys.schema.names else pa.nulls(len(keys), arrow_type(cql_type))
        for name, cql_type in view.layout.cql_types.items()
    }
    return pa.table(cells | {EXACT: pa.repeat(ALL_EXACT, len(keys))})
