"""Open librdkafka's consumers and producers, or the substitutes in the `Clients` of the settings."""

from typing import Any

from confluent_kafka import Consumer, Producer

from fluvial.settings import KafkaSettings


def open_consumer(kafka: KafkaSettings, config: dict[str, Any]) -> Consumer:
    """Return a consumer with a complete configuration."""
    return (kafka.clients.kafka_consumer or Consumer)(config)


def open_producer(kafka: KafkaSettings, config: dict[str, Any]) -> Producer:
    """Return a producer with a complete configuration."""
    return (kafka.clients.kafka_producer or Producer)(config)
