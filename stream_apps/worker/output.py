"""Publishes the encoded output of tables and views to Kafka.

Workers use it, and so do commands that run views themselves. It is apart from the worker, so that these need not import Faust.
"""

from collections.abc import Sequence

from fluvial.base.diagnostics.traces import TraceSpan
from fluvial.base.transport.publisher import (
    Delivery,
    Publisher,
    add_trace_header,
)
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords


async def publish_output(
    output: Sequence[EncodedColumns | EncodedRecords], publisher: Publisher, span: TraceSpan | None = None
) -> list[Delivery]:
    """Publish records; the returned deliveries complete when Kafka has acknowledged them. ``span`` goes into a header."""
    deliveries = []
    for part in output:
        if isinstance(part, EncodedColumns):
            headers = add_trace_header({}, len(part.values), span)
            deliveries.append(await publisher.publish(part.topic, part.keys, part.values, headers=headers))
        else:
            deliveries.append(await publisher.publish_records(part.topic, part.records))
    return deliveries
