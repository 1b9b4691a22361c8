"""The metrics of all services: names, kinds, labels and meaning (docs/reference/metrics.md), and how they are served.

Names are as in Prometheus; base units are seconds and bytes. No label contains a sensor, an author or a key, since their
number is unlimited.

`counter`, `gauge` and `histogram` return objects of prometheus_client, which the code updates. A `ServiceCollector` reads
existing state when it is scraped, which costs nothing while events are processed.
"""

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from fluvial.version import __version__

# ruff: noqa: E501 — a table, one metric a line


Kind = Literal["counter", "gauge", "histogram"]

# Upper bounds of histogram buckets, in seconds or in records, rows and events.
FAST_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
SLOW_SECONDS = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0, 21600.0, 86400.0)
COUNTS = (1.0, 10.0, 30.0, 100.0, 300.0, 1_000.0, 3_000.0, 10_000.0, 30_000.0, 100_000.0)


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """A metric: ``shown_by`` are its services, ``bounds`` the upper bounds of a histogram's buckets without +Inf."""

    name: str
    kind: Kind
    labels: tuple[str, ...]
    unit: str
    help: str
    shown_by: tuple[str, ...]
    bounds: tuple[float, ...] = ()


ALL: list[MetricSpec] = []


def _metric(
    name: str, kind: Kind, unit: str, shown_by: str, description: str, labels: str = "", bounds: tuple[float, ...] = ()
) -> MetricSpec:
    made = MetricSpec(name, kind, tuple(labels.split()), unit, description, tuple(shown_by.split()), bounds)
    ALL.append(made)
    return made


# fmt: off
ALL_SERVICES = "worker sink copier gateway feed api webhook"
GROUP_MEMBERS = "worker sink"
# Services with metrics at `watch.port`; the others have their own addresses.
MONITORED_SERVICES = "worker sink copier feed webhook"

BUILD = _metric("fluvial_build_info", "gauge", "", ALL_SERVICES, "Always 1; the labels contain the service and its version.", "service version")
READY = _metric("fluvial_ready", "gauge", "", ALL_SERVICES, "1 while /readyz returns 200, else 0.", "service")
LOOP_DELAY = _metric("fluvial_loop_delay_seconds", "gauge", "seconds", f"{MONITORED_SERVICES} api", "Latest delay of the event loop. More than a second means that something blocks it.", "service")

GROUP_LAG = _metric("kafka_consumergroup_group_lag", "gauge", "records", f"{GROUP_MEMBERS} api", "Consumer lag of the partition. Workers and sinks report their own partitions, the API reports all of them.", "group topic partition")
GROUP_LAG_SECONDS = _metric("kafka_consumergroup_group_lag_seconds", "gauge", "seconds", f"{GROUP_MEMBERS} api", "Consumer lag in time: the age of the last processed record (workers, sinks) or of the first unprocessed one (API), by its timestamp in the log; 0 without lag.", "group topic partition")
LATEST_OFFSET = _metric("kafka_partition_latest_offset", "gauge", "records", f"{GROUP_MEMBERS} api", "Offset after the last record of the partition.", "topic partition")
ASSIGNED = _metric("fluvial_assigned_partitions", "gauge", "partitions", GROUP_MEMBERS, "Partitions of the group that are assigned to this process.", "group")
REBALANCES = _metric("fluvial_rebalances_total", "counter", "", GROUP_MEMBERS, "Partition assignments that this process has received, including the first one.", "group")
PAUSED_INPUT = _metric("fluvial_paused_input_partitions", "gauge", "partitions", f"{GROUP_MEMBERS} copier", "Partitions that this process has paused, because too many of their records are bad. The topic is that of their dead letters. Only reported if there are any.", "group topic")
TASK_FAILING = _metric("fluvial_task_failing_seconds", "gauge", "seconds", GROUP_MEMBERS, "How long a background task has been failing, for a view or topic or, without a subject, entirely. Only reported while it does.", "group task subject")

RECORDS = _metric("fluvial_worker_records_total", "counter", "records", "worker", "Processed records: events, marks and invalid ones. Records that are read again after a restart count again.", "topic")
EVENTS = _metric("fluvial_worker_events_total", "counter", "records", "worker", "Records by their outcome in a view: aggregated, duplicate, dead_lettered, filtered, or tick for marks and other records without a value.", "topic view fate")
LEDGER_DIFFERENCE = _metric("fluvial_ledger_difference", "gauge", "records", "worker api", "Records minus marks, aggregated, duplicate, dead-lettered and filtered ones, since the start of the log; anything but 0 is a bug in fluvial.", "topic view")
SKIPPED = _metric("fluvial_worker_offsets_skipped", "gauge", "records", "worker", "Offsets that were deleted before they were read, and that an operator chose to skip.", "topic")
VIEW_CPU = _metric("fluvial_view_cpu_seconds_total", "counter", "seconds", "worker", "CPU time of a view in this process. Work that views share counts once.", "view")
VIEW_CHANGES = _metric("fluvial_view_changes_total", "counter", "rows", "worker", "Rows that were added to a view or removed from it. An update counts as both.", "view change")
VIEW_FAILURES = _metric("fluvial_view_failures_total", "counter", "rows", "worker", "Reports of rows and groups that a view leaves out, because an expression fails or the row is too large.", "view")
LEFT_OUT = _metric("fluvial_worker_left_out_offsets", "gauge", "offsets", "worker", "Offsets by which a view or table is behind that has a state, but does not run.", "view")
VIEW_BYTES = _metric("fluvial_view_cache_bytes", "gauge", "bytes", "worker", "Uncompressed size of a view's state in the partitions of this process, whether it is cached or not.", "view")
TABLE_BYTES = _metric("fluvial_table_bytes", "gauge", "bytes", "worker", "Uncompressed size of a table in the partitions of this process.", "table")
ROUTER_LAG = _metric("fluvial_router_lag", "gauge", "records", "worker", "Offsets of a table's topic by which its router was behind in its last round. Only the worker with that router reports it.", "topic")
TASK_LAG = _metric("fluvial_task_lag", "gauge", "records", "worker", "Records of a routed table that the tasks of this process have yet to process, including those that are not routed yet. The consumer lag of that topic counts packs instead.", "group topic")
WORKER_TASK_LAG = _metric("fluvial_worker_task_lag", "gauge", "records", "worker", "The sum of fluvial_task_lag in all processes of this worker, without the label process, for autoscalers; 0 without routers.")
ROUTER_TIME = _metric("fluvial_router_last_round_seconds", "gauge", "seconds", "worker", "When a router has last finished a round, which even an idle one does every few seconds; seconds since the epoch.", "topic")
BACKUP_COMPLETE_THROUGH = _metric("fluvial_backup_complete_through_seconds", "gauge", "seconds", "worker", "All that was acknowledged before this time is in the last backup; seconds since the epoch. One worker reports it, once there is a backup.")
CACHE_BYTES = _metric("fluvial_cache_bytes", "gauge", "bytes", "worker", "Size of the disk cache: decoded files, and compressed ones that are unsent or uploaded.", "state")
CACHE_LIMIT = _metric("fluvial_cache_limit_bytes", "gauge", "bytes", "worker", "The limit of the disk cache. It is below worker.view_disk_mb while the disk is full.")
CACHE_MISSES = _metric("fluvial_cache_misses_total", "counter", "", "worker", "Reads of files of tables and views, or of parts of these, that the disk cache lacked.")
CACHE_FETCHED = _metric("fluvial_cache_fetched_bytes_total", "counter", "bytes", "worker", "Size of the files and parts of files that the disk cache has fetched.")
VIEW_ISOLATED = _metric("fluvial_view_isolated_partitions", "gauge", "partitions", "worker", "Partitions in which a view runs apart from the others, because it is slow, behind or being built.", "view")
VIEW_PAUSED = _metric("fluvial_view_paused_partitions", "gauge", "partitions", "worker", "Partitions in which a view has failed, and waits for a retry.", "view")
VIEW_LAG = _metric("fluvial_view_lag_seconds", "gauge", "seconds", "worker", "Age of the oldest record, of a table or a repartition, that a view has yet to compute, minus its declared lag; 0 if there is none.", "view")
VIEW_COMPLETE_THROUGH = _metric("fluvial_view_complete_through_seconds", "gauge", "seconds", "api", "All that was acknowledged before this time is in the view's rows in Cassandra; seconds since the epoch. Absent while unknown.", "view")
WORKER_BATCH_RECORDS = _metric("fluvial_worker_batch_records", "histogram", "records", "worker", "Records per fetched batch.", "", COUNTS)
WORKER_BATCH_SECONDS = _metric("fluvial_worker_batch_seconds", "histogram", "seconds", "worker", "Processing time of a batch in its thread: decompress, decode, aggregate, encode.", "", FAST_SECONDS)
WORKER_PUBLISH_SECONDS = _metric("fluvial_worker_publish_seconds", "histogram", "seconds", "worker", "Time from handing a batch's output to the producer until Kafka has acknowledged all of it.", "", FAST_SECONDS)
WORKER_UNFINISHED = _metric("fluvial_worker_unfinished_batches", "gauge", "batches", "worker", "Batches in progress, or with unacknowledged output.")
CHECKPOINTS = _metric("fluvial_checkpoints_total", "counter", "", "worker", "Written checkpoints.", "topic")
CHECKPOINT_FAILURES = _metric("fluvial_checkpoint_failures_total", "counter", "", "worker", "Checkpoints that could not be written to Kafka.", "topic")
CHECKPOINT_BYTES = _metric("fluvial_checkpoint_bytes_total", "counter", "bytes", "worker", "Bytes written for checkpoints.", "topic")
CHECKPOINT_STALL = _metric("fluvial_checkpoint_stall_seconds", "histogram", "seconds", "worker", "How long a partition pauses while its state is copied.", "", FAST_SECONDS)
CHECKPOINT_AGE = _metric("fluvial_checkpoint_age_seconds", "gauge", "seconds", "worker", "How long the partition's newest checkpoint has been behind its state, the maximum of the topic: after a restart, the records since then may be read again.", "topic")

SINK_RECORDS = _metric("fluvial_sink_records_total", "counter", "records", "sink", "Processed result records.", "topic")
SINK_ROWS = _metric("fluvial_sink_rows_total", "counter", "rows", "sink", "Rows that Cassandra has acknowledged.")
SINK_BULK_ROWS = _metric("fluvial_sink_bulk_loaded_rows_total", "counter", "rows", "sink", "Acknowledged rows that were streamed as SSTables instead of written with CQL.")
SINK_NOT_WRITTEN = _metric("fluvial_sink_rows_not_written_total", "counter", "rows", "sink", "Skipped rows: expired (past the retention of their view), superseded (a later version of the row is in the same batch) or rejected (Cassandra rejects them; they are dead-lettered).", "reason")
SINK_SERIES_REJECTED = _metric("fluvial_sink_series_rejected_total", "counter", "rows", "sink", "Rows of the series catalogue that Cassandra rejects: `fluvial series` lacks these series, or shows too short a time range for them.")
SINK_DEAD = _metric("fluvial_sink_dead_lettered_total", "counter", "records", "sink", "Dead-lettered records: not decodable as rows, or rejected by Cassandra.", "topic")
SINK_BATCHES = _metric("fluvial_sink_batches_total", "counter", "", "sink", "Acknowledged Cassandra batches.")
SINK_WRITE_SECONDS = _metric("fluvial_sink_write_seconds", "histogram", "seconds", "sink", "Time until Cassandra acknowledges a batch.", "", FAST_SECONDS)
SINK_BATCH_ROWS = _metric("fluvial_sink_batch_rows", "histogram", "rows", "sink", "Rows per Cassandra batch.", "", COUNTS[:6])
SINK_RETRIES = _metric("fluvial_sink_retries_total", "counter", "", "sink", "Repeated Cassandra batches.")
SINK_IN_FLIGHT = _metric("fluvial_sink_in_flight", "gauge", "batches", "sink", "Unacknowledged Cassandra batches.")
SINK_LIMIT = _metric("fluvial_sink_in_flight_limit", "gauge", "batches", "sink", "Current limit of unacknowledged batches; it adapts to Cassandra's capacity.")
SINK_PAUSED = _metric("fluvial_sink_paused_seconds", "gauge", "seconds", "sink", "How long the sink has been paused because Cassandra is unavailable; 0 if it is not paused.")
SINK_PAUSES = _metric("fluvial_sink_pauses_total", "counter", "", "sink", "Number of pauses.")
SINK_LOSSES = _metric("fluvial_sink_incomplete_tables", "gauge", "tables", "sink", "Cassandra tables that lack rows because they or their result topics were lost, emptied or restored from a backup. Their log entries name the remedy.")
SINK_DELAY = _metric("fluvial_sink_delay_seconds", "histogram", "seconds", "sink", "Time from the Kafka timestamp of a result record until its row is acknowledged.", "table", SLOW_SECONDS)

COPIER_EVENTS = _metric("fluvial_copier_events_total", "counter", "records", "copier", "Events that were committed to an event topic from its external source.", "topic")
COPIER_DEAD_LETTERS = _metric("fluvial_copier_dead_letters_total", "counter", "records", "copier", "Records of the source that did not fit, and were committed as dead letters.", "topic")
COPIER_SKIPPED = _metric("fluvial_copier_skipped_total", "counter", "records", "copier", "Records of the source without an event: tombstones, those that `where` drops, and empty lists. Records that are read again count again.", "topic")
COPIER_ACTIVE = _metric("fluvial_copier_active", "gauge", "", "copier", "1 while this process copies the topic, 0 while it stands by or reconnects.", "topic")
COPIER_LAG = _metric("fluvial_copier_lag", "gauge", "records", "copier", "Offsets of the source that are not copied yet. Only the active copier reports it.", "topic")
COPIER_TIME = _metric("fluvial_copier_copied_until_seconds", "gauge", "seconds", "copier", "All records that the source had at this time are copied; seconds since the epoch.", "topic")

GATEWAY_EVENTS = _metric("fluvial_gateway_events_total", "counter", "records", "gateway", "Events by topic and outcome: accepted (durably in the log), rejected (invalid), busy, unavailable, denied, ….", "topic outcome")
GATEWAY_WAITING = _metric("fluvial_gateway_events_waiting", "gauge", "records", "gateway", "Events that wait for Kafka's acknowledgement.")
GATEWAY_BATCH_EVENTS = _metric("fluvial_gateway_batch_events", "histogram", "records", "gateway", "Events per accepted batch.", "", COUNTS)
GATEWAY_ACK_SECONDS = _metric("fluvial_gateway_ack_seconds", "histogram", "seconds", "gateway", "Time from receiving a batch until Kafka has acknowledged all of it.", "", FAST_SECONDS)
GATEWAY_HELD_BYTES = _metric("fluvial_gateway_held_bytes", "gauge", "bytes", "gateway", "Size of the open batches as they were sent, including those that are still arriving.")
GATEWAY_IDEMPOTENCY_BYTES = _metric("fluvial_gateway_idempotency_bytes", "gauge", "bytes", "gateway", "Memory of the responses to requests with an idempotency key. It is limited by gateway.idempotency_bytes.")
GATEWAY_MQTT_MESSAGES = _metric("fluvial_gateway_mqtt_messages_total", "counter", "messages", "gateway", "MQTT messages by outcome: delivered (all events are in Kafka), rejected (not all of it could be converted to events; it is a dead letter), ignored (a payload mapping skips it or found no value in it, or it was retained from before the subscription), dropped (QoS 0, because too many were waiting or the gateway stopped).", "outcome")
GATEWAY_MQTT_QOS_ZERO = _metric("fluvial_gateway_mqtt_qos0_messages_total", "counter", "messages", "gateway", "MQTT messages received at QoS 0, by the topic filter of their route. Brokers do not keep such messages while the gateway is down: publish at QoS 1, and configure the broker to grant it. Sparkplug always uses QoS 0.", "filter")
GATEWAY_MQTT_CONNECTED = _metric("fluvial_gateway_mqtt_connected", "gauge", "", "gateway", "1 while the bridge is connected to its MQTT broker; 0 otherwise, also without a bridge.")
GATEWAY_TIMES_REPLACED = _metric("fluvial_gateway_times_replaced_total", "counter", "events", "gateway", "Events from MQTT or a payload mapping that got the time of receipt, because the clock of their device is not set or is ahead.")
GATEWAY_SPARKPLUG_GAPS = _metric("fluvial_gateway_sparkplug_gaps_total", "counter", "messages", "gateway", "Missing Sparkplug sequence numbers.")
GATEWAY_SPARKPLUG_WAITING = _metric("fluvial_gateway_sparkplug_waiting", "gauge", "messages", "gateway", "Sparkplug data messages that wait for a birth message with their aliases or types.")

FEED_POSTS = _metric("fluvial_feed_posts_total", "counter", "records", "feed", "Messages of a feed by outcome: post, edit, deletion, other, unreadable, rejected, repeated.", "feed outcome")
FEED_BREAKS = _metric("fluvial_feed_breaks_total", "counter", "", "feed", "Interruptions by kind: reconnected (the connection was lost) and gaps (messages are missing between the stored cursor and the position at which the feed resumed).", "feed kind")

FAILED_LOGINS = _metric("fluvial_failed_logins_total", "counter", "", "gateway api", "Requests with an API key or token that is wrong, expired or revoked.")
API_REQUESTS = _metric("fluvial_api_requests_total", "counter", "", "api", "Requests; route is the pattern, never the path.", "route method status")
API_SECONDS = _metric("fluvial_api_request_seconds", "histogram", "seconds", "api", "Time from receiving a request until its response is sent, without streams.", "route", FAST_SECONDS)
API_IN_PROGRESS = _metric("fluvial_api_requests_in_progress", "gauge", "", "api", "Open requests.")
API_REFUSED = _metric("fluvial_api_refused_total", "counter", "", "api", "Rejected requests by problem type: unauthenticated, busy, bad-range, ….", "problem")
API_ROWS = _metric("fluvial_api_rows_total", "counter", "rows", "api", "Rows returned by queries.", "table")
API_BYTES = _metric("fluvial_api_response_bytes_total", "counter", "bytes", "api", "Size of the sent response bodies.", "route")
API_QUERY_SECONDS = _metric("fluvial_api_query_seconds", "histogram", "seconds", "api", "Time of a query in Cassandra, over all its partitions.", "table", FAST_SECONDS)
API_LIVE = _metric("fluvial_api_live_streams", "gauge", "", "api", "Connected clients of /v1/live.")
API_LIVE_ROWS = _metric("fluvial_api_live_rows_total", "counter", "rows", "api", "Rows sent to clients of /v1/live.", "table")
API_LIVE_DROPPED = _metric("fluvial_api_live_dropped_total", "counter", "", "api", "Clients of /v1/live that were disconnected because they were too slow.")
SERVER_UP = _metric("fluvial_server_up", "gauge", "", "api", "1 if the server responds (kafka, registry) or the driver considers all nodes up (cassandra), else 0.", "server")
UNDER_REPLICATED = _metric("fluvial_under_replicated_partitions", "gauge", "partitions", "api", "Partitions with fewer in-sync replicas than replicas.", "topic")
SIDE_TOPIC_RECORDS = _metric("fluvial_set_aside_records", "gauge", "records", "api", "Records in the topics of dead letters; kind is always dead-letter.", "topic kind")

ALERTS = _metric("fluvial_alerts_total", "counter", "", "worker", "Alerts on data that were raised or resolved, by rule and by their new state: firing, resolved or suppressed.", "rule state")
WEBHOOK_SENT = _metric("fluvial_webhook_deliveries_total", "counter", "", "webhook", "Webhook requests by outcome: delivered, retried, given_up.", "outcome")
WEBHOOK_WAITING = _metric("fluvial_webhook_waiting", "gauge", "", "webhook", "Alerts that are not delivered yet.")

# Metrics of prometheus_client for every process on Linux.
_metric("process_cpu_seconds_total", "counter", "seconds", ALL_SERVICES, "CPU time of the process.")
_metric("process_resident_memory_bytes", "gauge", "bytes", ALL_SERVICES, "Resident memory of the process.")
_metric("process_virtual_memory_bytes", "gauge", "bytes", ALL_SERVICES, "Virtual memory of the process.")
_metric("process_start_time_seconds", "gauge", "seconds", ALL_SERVICES, "Start time of the process; seconds since the epoch.")
_metric("process_open_fds", "gauge", "", ALL_SERVICES, "Open file descriptors, including connections.")
_metric("process_max_fds", "gauge", "", ALL_SERVICES, "Maximum number of open file descriptors.")
# fmt: on


CollectMetrics = Callable[[], Iterable["MetricFamily"]]
MEDIA_TYPE = CONTENT_TYPE_LATEST


@dataclass(frozen=True, slots=True)
class MetricFamily:
    """A metric with its current values: ``samples`` by the values of its labels, tuples of texts (``{(): x}`` without labels)."""

    name: MetricSpec
    samples: "Mapping[Any, float | ArrayHistogram]"


class ArrayHistogram:
    """A histogram that counts whole arrays at a time; thread-safe."""

    def __init__(self, name: MetricSpec) -> None:
        self.bounds = name.bounds
        self._edges = np.array(name.bounds)
        self._lock = threading.Lock()
        self._counts = [0] * (len(name.bounds) + 1)
        self._sum = 0.0

    def observe(self, value: float) -> None:
        """Count one value."""
        at = bisect_left(self.bounds, value)
        with self._lock:
            self._counts[at] += 1
            self._sum += value

    def observe_all(self, values: NDArray[np.float64]) -> None:
        """Count many values."""
        if not len(values):
            return
        new_counts = np.bincount(np.searchsorted(self._edges, values), minlength=len(self._counts)).tolist()
        total = float(values.sum())
        with self._lock:
            self._counts = [a + b for a, b in zip(self._counts, new_counts, strict=True)]
            self._sum += total

    def cumulative(self) -> tuple[list[tuple[str, float]], float]:
        """Return the number of values up to each upper bound, and the sum of all values."""
        with self._lock:
            counts, total = list(self._counts), self._sum
        bounds = [*(f"{b:g}" if b < 1e6 else str(b) for b in self.bounds), "+Inf"]
        return list(zip(bounds, np.cumsum(counts).astype(float).tolist(), strict=True)), total


@dataclass(slots=True)
class LabelledCounter:
    """A counter with labels. One thread or the event loop adds to it, others read it."""

    name: MetricSpec
    counts: dict[tuple[str, ...], float] = field(default_factory=dict)

    def add(self, n: float, *labels: str) -> None:
        """Add n."""
        self.counts[labels] = self.counts.get(labels, 0) + n

    def family(self) -> MetricFamily:
        """Return its current values."""
        return MetricFamily(self.name, dict(self.counts))


class ServiceCollector(Collector):
    """Collects the metrics of a service's parts whenever it is scraped; samples of the same metric are merged."""

    def __init__(self, *collectors: CollectMetrics) -> None:
        self._collectors = collectors

    def collect(self) -> Iterator[Metric]:
        """Return the current metrics."""
        merged: dict[str, MetricFamily] = {}
        for collector in self._collectors:
            for reading in collector():
                known = merged.get(reading.name.name)
                samples = {**known.samples, **reading.samples} if known else reading.samples
                merged[reading.name.name] = MetricFamily(reading.name, samples)
        for reading in merged.values():
            yield _prometheus_family(reading)

    def describe(self) -> list[Metric]:
        """Return nothing: the metrics are only known once they are collected."""
        return []


def new_registry(service: str) -> CollectorRegistry:
    """Return a registry with the metrics of the process, and the name and version of the service."""
    disable_created_metrics()  # type: ignore[no-untyped-call]  # otherwise every counter has a second metric
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    gauge(BUILD, registry).labels(service, __version__).set(1)
    return registry


def render(registry: CollectorRegistry) -> bytes:
    """Return the metrics of a registry in Prometheus format."""
    return generate_latest(registry)


def counter(name: MetricSpec, registry: CollectorRegistry) -> Counter:
    """Return a new counter in the registry."""
    return Counter(name.name.removesuffix("_total"), name.help, name.labels, registry=registry)


def gauge(name: MetricSpec, registry: CollectorRegistry) -> Gauge:
    """Return a new gauge in the registry."""
    return Gauge(name.name, name.help, name.labels, registry=registry)


def histogram(name: MetricSpec, registry: CollectorRegistry) -> Histogram:
    """Return a new histogram in the registry."""
    return Histogram(name.name, name.help, name.labels, buckets=name.bounds, registry=registry)


def _prometheus_family(family: MetricFamily) -> Metric:
    name = family.name
    if name.kind == "histogram":
        histograms = HistogramMetricFamily(name.name, name.help, labels=name.labels)
        for labels, sample in sorted(family.samples.items()):
            assert isinstance(sample, ArrayHistogram)
            buckets, total = sample.cumulative()
            histograms.add_metric(labels, buckets, total)
        return histograms
    prometheus = (
        CounterMetricFamily(name.name.removesuffix("_total"), name.help, labels=name.labels)
        if name.kind == "counter"
        else GaugeMetricFamily(name.name, name.help, labels=name.labels)
    )
    for labels, value in sorted(family.samples.items()):
        assert not isinstance(value, ArrayHistogram)
        prometheus.add_metric(labels, value)
    return prometheus
