"""`forbid_topic_creation` changes the one place where aiokafka's consumer asks for the metadata of topics."""

from unittest.mock import AsyncMock, Mock

import pytest
from aiokafka import AIOKafkaClient
from aiokafka.protocol.metadata import MetadataRequest_v4

from fluvial.transport.topic_creation import forbid_topic_creation


async def test_only_the_given_consumer_forbids_creation(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = Mock(send=AsyncMock(return_value=Mock(brokers=[])))
    monkeypatch.setattr(AIOKafkaClient, "_get_conn", AsyncMock(return_value=connection))
    clients = [AIOKafkaClient(), AIOKafkaClient()]
    forbid_topic_creation(Mock(_client=clients[0]))
    for client in clients:
        monkeypatch.setattr(client.cluster, "brokers", lambda: [Mock(nodeId=1)])
        await client._metadata_update(client.cluster, ["missing"])
    requests = [call.args[0].build(MetadataRequest_v4) for call in connection.send.call_args_list]
    assert [request.allow_auto_topic_creation for request in requests] == [False, True]
    assert "_metadata_update" in AIOKafkaClient._md_synchronizer.__code__.co_names
