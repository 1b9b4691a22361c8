"""A bulk load reaches exactly the replicas that Cassandra's NetworkTopologyStrategy chooses, or is left to CQL."""

import random
import uuid
from itertools import product
from unittest.mock import Mock

import pytest
from cassandra.metadata import KeyspaceMetadata, Metadata
from cassandra.policies import SimpleConvictionPolicy
from cassandra.pool import Host

from fluvial.sinks.bulk.ring import read_ring
from fluvial.sinks.bulk.schema import NotLoadedError

DATA_CENTERS = ("east", "west")


def new_session(rng, racks, factor, tokens_per_node):
    """Return a session of a cluster whose racks have one to three nodes."""
    hosts = [
        Host(f"{center}-{rack}-{node}", SimpleConvictionPolicy, center, f"rack{rack}", uuid.uuid4())
        for center, rack in product(DATA_CENTERS, range(racks))
        for node in range(rng.randint(1, 3))
    ]
    tokens = {host: [str(rng.getrandbits(63)) for _ in range(tokens_per_node)] for host in hosts}
    factors = dict.fromkeys(DATA_CENTERS, str(factor))
    session = Mock()
    metadata = session.cluster.metadata = Metadata()
    metadata.keyspaces["k"] = KeyspaceMetadata("k", True, "NetworkTopologyStrategy", factors)
    metadata.rebuild_token_map("Murmur3Partitioner", tokens)
    session.execute.return_value = [
        Mock(
            address=host.address,
            host_id=str(host.host_id),
            status_with_port=f"NORMAL,{tokens[host][0]}",
            release_version="5.0.9",
        )
        for host in hosts
    ]
    return session


def choose_replicas(clockwise_owners, factor):
    """Yield the replicas of each data center: the first node of each rack, and then the first of the other nodes."""
    for center in DATA_CENTERS:
        hosts = [host for host in clockwise_owners if host.datacenter == center]
        first_by_rack = {}
        for host in hosts:
            first_by_rack.setdefault(host.rack, host)
        yield from list(dict.fromkeys(host.address for host in [*first_by_rack.values(), *hosts]))[:factor]


@pytest.mark.parametrize("racks", [1, 2, 3])
def test_no_replica_is_skipped(racks):
    rng = random.Random(racks)
    for factor, tokens_per_node in product(range(1, 7), [1, 8]):
        session = new_session(rng, racks, factor, tokens_per_node)
        try:
            ring = read_ring(session, "k")
        except NotLoadedError:
            assert 1 < racks <= factor - 2
            continue
        token_map = session.cluster.metadata.token_map
        owners = [token_map.token_to_host_owner[token] for token in token_map.ring]
        for first, replicas in enumerate(ring.replicas):
            assert {node.address for node in replicas} == set(choose_replicas(owners[first:] + owners[:first], factor))
