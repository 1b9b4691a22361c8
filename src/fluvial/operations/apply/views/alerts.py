"""Hands the active alerts of a rebuilt view to its workers, so that they only publish the difference.

Otherwise the new version would fire every alert again, and never resolve those that no longer hold. `fluvial apply` reads the
alerts from Cassandra, and writes them as marks into the view's shuffle topic.
"""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.query.plain_rows import plain_table
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import open_publisher
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.serving.alerts.stored import list_alert_ranges, read_batches_of_rule
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.alerts import WITHDRAWN
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.placement import has_alerts_in_one_task
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.marks import AlertMark
from fluvial.stream_apps.views.runtime.alerts import Alert
from fluvial.stream_apps.views.storage.hashing import hash_rows

# This many alerts fit into a record, even with the longest keys.
ALERTS_PER_MARK = 100


def read_active_alerts(rows: KeyspaceReader, rule: str) -> list[Alert]:
    """Return the stored alerts of a rule that have not ended, newest first. Blocking."""
    is_active = pc.field("resolved_at").is_null() & (pc.field("state") != WITHDRAWN)
    spans = list_alert_ranges(rows.session, rows.keyspace).get(rule, ())
    batches = read_batches_of_rule(rows.session, rows.keyspace, rule, spans)
    parts = (plain_table(batch).filter(is_active).select(Alert._fields) for batch in batches)
    alerts = (Alert(**fields) for part in parts for fields in part.to_pylist())
    return sorted(alerts, key=lambda alert: -alert.window_start)


async def mark_replacement(kafka: KafkaSettings, plan: TopicPlan, view: str, generation: int) -> None:
    """Tell a view that the version which it replaces sends no more alerts. It does no harm to repeat this."""
    partitions = range(partition_counts(kafka, {plan.topic})[plan.topic])
    await _publish_marks(kafka, plan, view, generation, [(partition, AlertMark()) for partition in partitions])


async def hand_over_alerts(
    kafka: KafkaSettings, plan: TopicPlan, view: str, generation: int, alerts: Sequence[Alert]
) -> None:
    """Publish a view's active alerts as marks into its shuffle topic, whose plan is ``plan``. This may be repeated.

    Raises:
        PublishError, TransportError: Kafka does not answer.
    """
    planned = next(one for one in plan.views if one.name == view)
    marks = _divide(planned, alerts, partition_counts(kafka, {plan.topic})[plan.topic])
    await _publish_marks(kafka, plan, view, generation, marks)


async def _publish_marks(
    kafka: KafkaSettings, plan: TopicPlan, view: str, generation: int, marks: Iterable[tuple[int, AlertMark]]
) -> None:
    records = [mark.as_record(plan, partition, view, generation) for partition, mark in marks]
    async with open_publisher(kafka, gapless=True) as publisher:
        await (await publisher.publish_records(plan.topic, records))


def _divide(view: PlannedView, alerts: Sequence[Alert], partitions: int) -> Iterator[tuple[int, AlertMark]]:
    """Yield the marks of each partition: those with its alerts, and then one that ends the list."""
    keys = pa.table({"key": pa.array([alert.key for alert in alerts], pa.large_string())})
    targets = hash_rows(keys, ["key"]) % (1 if has_alerts_in_one_task(view) else partitions)
    for partition in range(partitions):
        own = [alerts[number] for number in np.flatnonzero(targets == partition).tolist()]
        for first in range(0, len(own), ALERTS_PER_MARK):
            yield partition, AlertMark(inherited=own[first : first + ALERTS_PER_MARK])
        yield partition, AlertMark(through=MAX_OFFSET)
