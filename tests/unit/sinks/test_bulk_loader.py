"""When rows are streamed, and when they count as stored."""

import asyncio
import json
import uuid
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from cassandra.metadata import Murmur3Token

from fluvial.settings import load_settings
from fluvial.sinks.bulk import loader
from fluvial.sinks.bulk.ring import Ring, RingNode, read_ring
from fluvial.sinks.bulk.schema import NotLoadedError, read_schema
from fluvial.sinks.bulk.streaming import stream_sstable
from fluvial.sinks.rows import InsertPlan

FIRST = RingNode("127.0.0.1", 1)
SECOND = RingNode("127.0.0.2", 1)
RING = Ring((0,), (frozenset({FIRST, SECOND}),))
SMALL = [SimpleNamespace(rows=loader.SMALL_STREAM_ROWS)]


@pytest.fixture
def clock():
    return Mock(return_value=0.0)


@pytest.fixture
def bulk_loader(monkeypatch, clock):
    monkeypatch.setattr(loader, "read_ring", Mock(return_value=RING))
    monkeypatch.setattr(loader, "read_schema", Mock(return_value=Mock(merges_small_files=False)))
    monkeypatch.setattr(loader, "build_sstable", Mock(return_value=Mock(tokens=np.array([5]))))
    monkeypatch.setattr(loader, "stream_sstable", AsyncMock(return_value=None))
    return loader.BulkLoader(Mock(), Mock(), 1, clock)


async def test_small_streams_are_rationed(bulk_loader, clock):
    assert not bulk_loader.accepts(loader.SMALL_STREAM_ROWS - 1)
    for _ in range(loader.SMALL_STREAMS):
        assert await bulk_loader.try_load(SMALL, 0)
    assert not await bulk_loader.try_load(SMALL, 0)
    assert bulk_loader.accepts(loader.LARGE_STREAM_ROWS)
    clock.return_value += loader.SMALL_STREAM_SECONDS
    assert await bulk_loader.try_load(SMALL, 0)


async def test_files_are_built_one_after_the_other(bulk_loader, monkeypatch):
    steps = []

    async def run_in_thread(function, *arguments):
        steps.append(("start", function))
        await asyncio.sleep(0)
        steps.append(("end", function))
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", run_in_thread)
    build = loader.build_sstable
    assert all(await asyncio.gather(*(bulk_loader.try_stream(loader.LARGE_STREAM_ROWS, build) for _ in range(2))))
    assert [step for step, function in steps if function is build] == ["start", "end"] * 2


async def test_failure_of_one_replica_pauses_streams(bulk_loader, clock):
    loader.stream_sstable.side_effect = [None, NotLoadedError("down"), None, None]
    assert not await bulk_loader.try_load(SMALL, 0)
    assert not bulk_loader.accepts(loader.LARGE_STREAM_ROWS)
    clock.return_value += loader.PAUSE_SECONDS
    assert await bulk_loader.try_load(SMALL, 0)


async def test_rows_are_not_stored_if_the_ring_has_changed_meanwhile(bulk_loader):
    loader.read_ring.side_effect = [RING, Ring((1,), RING.replicas)]
    assert not await bulk_loader.try_load(SMALL, 0)


def test_range_includes_its_last_token_and_the_first_one_wraps_around():
    ring = Ring((-10, 10), (frozenset({FIRST}), frozenset({SECOND})))
    assert ring.assign(np.array([-10, -9, 10, 11]))[FIRST].tolist() == [True, False, False, True]
    assert list(ring.assign(np.array([0]))) == [SECOND]


@pytest.mark.parametrize(
    ("status", "release", "reason"),
    [
        ("BOOT,1", "5.0.9", "BOOT"),
        ("LEAVING,1", "5.0.9", "LEAVING"),
        (None, None, "unknown"),
        ("NORMAL,1", "6.0.0", "6.0"),
    ],
)
def test_changing_ring_or_unknown_release_gets_no_streams(status, release, reason):
    session = Mock()
    session.execute.return_value = [Mock(status_with_port=status, release_version=release)]
    with pytest.raises(NotLoadedError, match=reason):
        read_ring(session, "fluvial")


@pytest.mark.parametrize(
    ("response", "timeout_seconds", "reason"),
    [(b"", 0.2, "does not answer"), (b"HTTP/1.1 400", 30, "another protocol")],
)
async def test_silent_or_foreign_server_is_reported(response, timeout_seconds, reason):
    class Server(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(response)

    async with await asyncio.get_running_loop().create_server(Server, "127.0.0.1", 0) as server:
        with pytest.raises(NotLoadedError, match=reason):
            await stream_sstable(RingNode(*server.sockets[0].getsockname()), uuid.uuid4(), Mock(), timeout_seconds)


def test_move_that_the_driver_has_missed_is_noticed():
    session = Mock()
    session.execute.return_value = [Mock(status_with_port="NORMAL,7", release_version="5.0.9", host_id="a")]
    owners = {Murmur3Token(1): Mock(host_id="a")}
    session.cluster.metadata.token_map = Mock(token_class=Murmur3Token, token_to_host_owner=owners)
    with pytest.raises(NotLoadedError, match="has moved"):
        read_ring(session, "fluvial")
    session.cluster.refresh_nodes.assert_called_once_with(force_token_rebuild=True)


def test_table_with_a_view_of_cassandra_gets_no_streams():
    session = Mock()
    session.execute.side_effect = [
        Mock(one=lambda: Mock(default_time_to_live=0)),
        [Mock(column_name="id", kind="partition_key", position=0, type="text")],
        [Mock(base_table_name="sample")],
    ]
    plan = InsertPlan("fluvial", "sample", b"", (("id", "text"),), ("id",), (), expires=False)
    with pytest.raises(NotLoadedError, match="materialized view"):
        read_schema(session, plan)


def test_local_cluster_does_not_enable_streams_to_another_one(tmp_path):
    file = tmp_path / "cluster.json"
    file.write_text(
        json.dumps({"settings": {"cassandra": {"contact_points": "127.0.0.1", "port": 1, "bulk_load": True}}})
    )

    def is_enabled(flags):
        return load_settings(flags, environ={}, cluster_file=file).cassandra.bulk_load

    assert is_enabled({})
    assert not is_enabled({"cassandra.contact_points": "127.0.0.2"})
    assert not is_enabled({"cassandra.port": 2})
    assert is_enabled({"cassandra.port": 2, "cassandra.bulk_load": True})
