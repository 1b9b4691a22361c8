"""Command lines of the Flink jobs that write to Cassandra."""

import jvm
from bench import Bench

from fluvial.settings import Settings

PEERS = ("flink", "cassandra-driver")


def sensors_command(bench: Bench, settings: Settings, mode: str, slots: int) -> list[str]:
    """Return the command of the job that writes the shipped tables of sensors; ``mode`` is ``backfill`` or ``live``."""
    program = jvm.command(PEERS, "FlinkSensors", bench.build / "bench-classes")
    return [*program, *job_arguments(bench, settings, "iot.readings", slots), mode]


def job_arguments(bench: Bench, settings: Settings, topic: str, slots: int) -> list[str]:
    """Return the arguments that ``java/Job.java`` reads."""
    kafka, cassandra = settings.kafka, settings.cassandra
    return [
        *(kafka.brokers, kafka.topic(topic), kafka.id("flink")),
        *(cassandra.contact_points, str(cassandra.port), cassandra.keyspace),
        *(str(bench.build / "bench-state" / bench.stamp), str(slots)),
    ]


def slots_text(slots: int) -> str:
    """Return a number of slots in words."""
    return f"{slots} slot{'s' * (slots > 1)}"
