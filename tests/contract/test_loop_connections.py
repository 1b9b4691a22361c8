"""The driver's connections work in an event loop, and leave a read to the session when a node fails."""

import asyncio

import pytest

from fluvial.base.cassandra import connected, loop_connections
from fluvial.base.cassandra.loop_connections import find_loop_connections
from fluvial.base.query.key_lookups.statements import LoopSession, Select
from support.cql_nodes import HOSTS, cql_nodes

SELECT = "SELECT value FROM k.t"


@pytest.fixture
def nodes():
    with cql_nodes() as nodes:
        yield nodes


async def read_host(select):
    [(host,)] = (await select.execute((), None)).decode_rows()
    return host


async def connect_to_both(session, select):
    connections = find_loop_connections(session)._connections
    async with asyncio.timeout(60):
        while sum(not one.is_closed and one.connected_event.is_set() for one in list(connections.values())) < len(
            HOSTS
        ):
            await read_host(select)
    return list(connections.values())


async def test_reads_need_no_thread_of_the_driver(nodes, monkeypatch):
    with connected(nodes.settings, "read") as session:
        select = Select(LoopSession(session), SELECT)
        connections = await connect_to_both(session, select)
        monkeypatch.setattr(LoopSession, "_execute_in_driver", None)
        assert set(await asyncio.gather(*(read_host(select) for _ in range(50)))) == set(HOSTS)
    await asyncio.sleep(0)
    assert all(connection.is_closed for connection in connections)


async def test_a_hanging_node_is_left_and_used_again_later(nodes, monkeypatch):
    monkeypatch.setattr(loop_connections, "RECONNECT_SECONDS", 0.2)
    with connected(nodes.settings, "read") as session:
        select = Select(LoopSession(session), SELECT)
        await connect_to_both(session, select)
        nodes.hanging.add(HOSTS[0])
        assert set(await asyncio.gather(*(read_host(select) for _ in range(10)))) == {HOSTS[1]}
        nodes.hanging.clear()
        await connect_to_both(session, select)
        assert {await read_host(select) for _ in range(4)} == set(HOSTS)


def test_a_session_can_serve_one_loop_after_another(nodes):
    with connected(nodes.settings, "read") as session:
        select = Select(LoopSession(session), SELECT)
        connections = asyncio.run(connect_to_both(session, select))
        assert asyncio.run(read_host(select)) in HOSTS
    assert all(connection.is_closed for connection in connections)
