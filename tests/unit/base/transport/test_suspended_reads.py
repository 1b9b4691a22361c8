"""The suspension of a reader is no silence of Kafka."""

import itertools
from unittest.mock import Mock

import pytest

from fluvial.base.transport import ranges
from fluvial.errors import TransportError
from fluvial.settings import Clients, KafkaSettings


def test_reader_polls_again_after_a_suspension_before_it_gives_up():
    consumer = Mock(consume=Mock(return_value=[]))
    kafka = KafkaSettings().with_clients(
        Clients(kafka_consumer=lambda config: consumer, clock=itertools.count(step=3_600).__next__)
    )
    with pytest.raises(TransportError, match="no answer for 10 s"):
        list(ranges.read_range(kafka, "checkpoints", {0: (0, 1)}, ranges.ReadOptions(silence_seconds=10)))
    assert consumer.consume.call_count > 10
