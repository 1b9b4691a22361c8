"""The time from the start of `fluvial worker`, with the sensor views, until it reads and until its first row is in Kafka."""

import time
from collections.abc import Callable

import load
from bench import Bench, Result, median_result
from confluent_kafka.admin import AdminClient
from deployments import Deployment, compile_kernels, sensor_deployment
from processes import POLL_SECONDS, READING, STALL_SECONDS, MeasuredFailedError, Service

from fluvial.base.transport.connection import librdkafka_config

STARTS = 3
SENSORS = 20
EVENTS = 2_000
UNTIL_READING = "ms until it reads"
UNTIL_ROW = "ms until its first row is in Kafka"


def measure_start(bench: Bench) -> Result:
    """The median of a first start and of restarts from its checkpoints."""
    results = []
    with sensor_deployment(bench, "start") as deployment:
        compile_kernels(bench, deployment, "shipped")
        for hour in range(STARTS):
            start = f"2026-06-01T{hour:02}:00:00Z"
            deployment.run("simulate", "sensors", "--keys", str(SENSORS), "--events", str(EVENTS), "--start", start)
            results.append(_start_worker(deployment))
    return median_result(results)


def _start_worker(deployment: Deployment) -> Result:
    kafka = deployment.settings.kafka
    admin = AdminClient(librdkafka_config(kafka))
    topic = kafka.topic("fluvial.sensor_minute")
    partitions = list(admin.list_topics(topic, timeout=load.TIMEOUT_SECONDS).topics[topic].partitions)

    def count_rows() -> int:
        return sum(load.end_offsets(admin, topic, partitions).values())

    earlier_rows = count_rows()
    log_size = deployment.log.stat().st_size
    started = time.perf_counter()
    with deployment.start("worker") as worker:
        reading_seconds = _wait_for(worker, lambda: READING in worker.log.read_bytes()[log_size:]) - started
        row_seconds = _wait_for(worker, lambda: count_rows() > earlier_rows) - started
        cpu_seconds = worker.cpu_seconds()
        figures = {UNTIL_READING: 1000 * reading_seconds, UNTIL_ROW: 1000 * row_seconds, "CPU seconds": cpu_seconds}
        return Result("", EVENTS, row_seconds, cpu_seconds, worker.peak_mb(), figures=figures)


def _wait_for(worker: Service, condition: Callable[[], bool]) -> float:
    """Return the instant at which a condition held."""
    deadline = time.perf_counter() + STALL_SECONDS
    while not condition():
        worker.require_running()
        if time.perf_counter() > deadline:
            raise MeasuredFailedError(f"the worker has no rows after {STALL_SECONDS:.0f} s; see {worker.log}")
        time.sleep(POLL_SECONDS)
    return time.perf_counter()
