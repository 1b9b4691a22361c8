"""`correct_metadata_requests` changes the one place where aiokafka's consumer asks for the metadata of topics."""

import time
from unittest.mock import AsyncMock, Mock

import pytest
from aiokafka import AIOKafkaClient
from aiokafka.cluster import ClusterMetadata
from aiokafka.protocol.metadata import MetadataRequest_v4
from confluent_kafka import KafkaError

from fluvial.base.transport.metadata_requests import BURST_REQUESTS, PAUSE_SECONDS, correct_metadata_requests
from fluvial.base.transport.reading import LogReader
from support.mock_kafka import mock_kafka


async def test_only_the_given_consumer_forbids_creation(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = Mock(send=AsyncMock(return_value=Mock(brokers=[])))
    monkeypatch.setattr(AIOKafkaClient, "_get_conn", AsyncMock(return_value=connection))
    clients = [AIOKafkaClient(), AIOKafkaClient()]
    correct_metadata_requests(Mock(_client=clients[0]))
    for client in clients:
        monkeypatch.setattr(client.cluster, "brokers", lambda: [Mock(nodeId=1)])
        await client._metadata_update(client.cluster, ["missing"])
    requests = [call.args[0].build(MetadataRequest_v4) for call in connection.send.call_args_list]
    assert [request.allow_auto_topic_creation for request in requests] == [False, True]
    assert "_metadata_update" in AIOKafkaClient._md_synchronizer.__code__.co_names


async def test_a_reader_of_a_deleted_topic_asks_at_a_limited_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    request_times = []
    update_metadata = ClusterMetadata.update_metadata

    def note_answer(cluster, metadata):
        request_times.append(time.monotonic())
        update_metadata(cluster, metadata)

    with mock_kafka() as cluster:
        cluster.create_topic("events")
        async with LogReader(cluster.settings, ["events"]) as reader:
            reader.start({("events", 0): 0})
            await reader.fetch(0.1)
            monkeypatch.setattr(ClusterMetadata, "update_metadata", note_answer)
            cluster.set_topic_error("events", KafkaError.UNKNOWN_TOPIC_OR_PART)
            await reader._open._client.force_metadata_update()
            while len(request_times) <= BURST_REQUESTS + 4:
                await reader.fetch(0.1)

    assert request_times[-1] - request_times[0] >= 3 * PAUSE_SECONDS
