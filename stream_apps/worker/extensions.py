"""What tables and views add to a worker besides their operators: timers, background services, and options of the clients."""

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
    """The options of the publisher of results; see `Publisher`."""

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
        """Note that a partition has processed a batch. Its output is among the unfinished tasks."""

    def list_marks_for_packs(self, topic: str, tasks: Set[int]) -> list[ProducerRecord]:
        """Return the marks that a router should send behind its live packs for some partitions of a task topic."""
        del topic, tasks
        return []

    def on_barriers(self) -> None:
        """Note that Kafka has acknowledged barriers of this worker."""

    def on_skipped(self, state: PartitionState) -> None:
        """Note that a partition has passed over deleted records."""

    def list_open_transactions(self) -> dict[PartitionId, int]:
        """Return the first offsets of the open transactions that hold back what it reads of tables."""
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
