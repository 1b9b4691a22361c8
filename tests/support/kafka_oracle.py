"""The oracle's records and results for a whole topic in Kafka."""

from confluent_kafka import Consumer

from fluvial.stream_apps.pipelines.oracle.from_kafka import Schema, SchemaById, decode_message, read_messages
from fluvial.stream_apps.pipelines.oracle.oracle import OracleResult, Record, run
from fluvial.stream_apps.pipelines.plan.planned import PlannedPipeline


def run_oracle(
    pipeline: PlannedPipeline,
    brokers: str,
    schemas: SchemaById,
    *,
    upstream_partitions: int = 0,
    generation: int = 0,
    exhausted: bool = False,
    reader: Schema | None = None,
) -> dict[int, OracleResult]:
    """Return the oracle's result for every partition of the pipeline's source topic, as of now."""
    return {
        partition: run(
            pipeline,
            read_partition(brokers, schemas, pipeline.source, partition, reader=reader),
            upstream_partitions=upstream_partitions,
            generation=generation,
            partition=partition,
            exhausted=exhausted,
        )
        for partition in partitions_of(brokers, pipeline.source)
    }


def partitions_of(brokers: str, topic: str) -> list[int]:
    """Return the numbers of a topic's partitions."""
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": "oracle"})
    try:
        return sorted(consumer.list_topics(topic, timeout=10).topics[topic].partitions)
    finally:
        consumer.close()


def read_partition(
    brokers: str, schemas: SchemaById, topic: str, partition: int, *, reader: Schema | None = None
) -> list[Record]:
    """Return all committed records of a partition up to its current end."""
    messages = read_messages({"bootstrap.servers": brokers}, topic, partition)
    return [decode_message(message, schemas, reader) for message in messages]
