"""The hooks by which the code of tables and views adds timers, background services and options of the clients to a worker.

The worker knows only this interface, and calls each hook on all of its extensions. The flow of batches stops during a rebalance
or a stop of the worker.
"""

from collections.abc import Iterable, Set
from typing import NamedTuple

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.app import FetchOptions
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.stage import PartitionStage


class PublisherLimits(NamedTuple):
    """The options of the publisher of results: how long it collects records, and how many may be unacknowledged."""

    linger_ms: int
    max_in_flight: int


class WorkerExtension:
    """The hooks that a worker calls, in its event loop. A subclass is created with the worker, and registers its timers then."""

    async def on_assigned(self) -> None:
        """Start what needs partitions. Called after each assignment, before anything is fetched, and after a reload."""

    async def before_batch(self, stage: PartitionStage) -> None:
        """Apply backpressure before a batch is admitted. The wait must end when the flow stops."""

    def choose_delay(self, stage: PartitionStage, batch: FetchedBatch) -> float:
        """Return for how many seconds a small live batch may wait, in order to be processed together with the next ones."""
        del stage, batch
        return 0.0

    def on_batch(self, state: PartitionState) -> None:
        """Note that a partition has processed a batch. Kafka may not have acknowledged the output yet."""

    def list_marks_for_packs(self, topic: str, tasks: Set[int]) -> list[ProducerRecord]:
        """Return the marks that a router should send right after its packs of live records.

        ``topic`` is the task topic into which the router copies a table's records, and ``tasks`` are partitions of that topic.
        """
        del topic, tasks
        return []

    def on_barriers(self) -> None:
        """Note that Kafka has acknowledged barriers of this worker."""

    def on_skipped(self, state: PartitionState) -> None:
        """Note that a partition has passed over deleted records."""

    def list_open_transactions(self) -> dict[PartitionId, int]:
        """Return by partition the first offset of a producer's open transaction, which hides the later records of a table."""
        return {}

    def adjust_publisher(self, limits: PublisherLimits) -> PublisherLimits:
        """Return the limits with which the publisher of results opens."""
        return limits

    def choose_fetch_options(self) -> FetchOptions | None:
        """Return other options than the default ones. Called before the start, and again if the run becomes bounded."""
        return None

    def collect_metrics(self) -> Iterable[MetricFamily]:
        """Return its own metrics. Unlike the other hooks, it is called in any thread."""
        return ()

    def not_ready_reason(self) -> str | None:
        """Return why it cannot do its work at the moment. It is called in any thread too."""
        return None
