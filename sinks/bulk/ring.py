"""Reads Cassandra's token ring, which tells a bulk load which nodes need which partitions.

Unlike a CQL write, a bulk load has no coordinator that forwards rows, so the sink must send each row to all of its replicas.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from cassandra.metadata import Murmur3Token

from fluvial.base.cassandra import prepare_cached
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.sinks.bulk.schema import NotLoadedError

# The protocol is internal to Cassandra, so only tested releases get streams.
RELEASES = ("4.1.", "5.0.")
# Gossip remembers the nodes that have left the ring for three days.
_DEPARTED_STATUSES = ("LEFT", "removed")
_SELECT_GOSSIP = "SELECT address, port, host_id, status_with_port, release_version FROM system_views.gossip_info"


class RingNode(NamedTuple):
    """The address and the storage port at which other nodes reach a node."""

    address: str
    port: int

    def __str__(self) -> str:
        return f"{self.address} port {self.port}"


@dataclass(frozen=True, slots=True)
class Ring:
    """The token ranges of a keyspace: range i ends at ``last_tokens[i]``, and the first one wraps around."""

    last_tokens: tuple[int, ...]
    replicas: tuple[frozenset[RingNode], ...]

    @property
    def nodes(self) -> frozenset[RingNode]:
        """The nodes that have any range."""
        return frozenset().union(*self.replicas)

    @property
    def share_of_node(self) -> float:
        """The fraction of all rows that an average node has."""
        return len(self.replicas[0]) / len(self.nodes)

    def assign(self, tokens: I64) -> dict[RingNode, Mask]:
        """Return for each node a mask of the tokens that it stores. Nodes that store none of them are left out."""
        ranges = np.searchsorted(self.last_tokens, tokens) % len(self.last_tokens)
        masks = {node: np.array([node in replicas for replicas in self.replicas])[ranges] for node in self.nodes}
        return {node: mask for node, mask in masks.items() if mask.any()}


def read_ring(session: Any, keyspace: str) -> Ring:
    """Return the ring, if it is complete and is not changing. Blocking.

    A coordinator also writes to nodes that are about to take over a range. The driver does not know those; gossip does.

    Raises:
        NotLoadedError: a node is down, joins, leaves or moves; or the cluster cannot take streams.
        DRIVER_ERRORS: Cassandra does not answer, or the role may not read the gossip.
    """
    node_by_id = {}
    owner_by_token = {}
    for gossip in session.execute(prepare_cached(session, _SELECT_GOSSIP)):
        node = RingNode(gossip.address, gossip.port)
        status, _, one_token = (gossip.status_with_port or "unknown").partition(",")
        if status in _DEPARTED_STATUSES:
            continue
        if status != "NORMAL":
            raise NotLoadedError(f"{node} has the status {status}")
        if not str(gossip.release_version).startswith(RELEASES):
            raise NotLoadedError(f"{node} runs Cassandra {gossip.release_version}")
        node_by_id[gossip.host_id] = node
        owner_by_token[one_token] = gossip.host_id
    # The event of a changed replication factor may still be on its way.
    session.cluster.refresh_keyspace_metadata(keyspace, max_schema_agreement_wait=0)
    token_map = session.cluster.metadata.token_map
    if token_map is None or token_map.token_class is not Murmur3Token:
        raise NotLoadedError("the cluster does not use Murmur3Partitioner")
    hosts = set(token_map.token_to_host_owner.values())
    if {str(host.host_id) for host in hosts} != set(node_by_id) or any(host.is_up is False for host in hosts):
        raise NotLoadedError("a node is down, or has just joined or left")
    # The driver ignores that a node has moved. Only nodes with a single token can, so one token of each shows it.
    known_owners = {str(token.value): str(host.host_id) for token, host in token_map.token_to_host_owner.items()}
    if not owner_by_token.items() <= known_owners.items():
        session.cluster.refresh_nodes(force_token_rebuild=True)
        raise NotLoadedError("a node has moved")
    hosts_by_range = [token_map.get_replicas(keyspace, token) for token in token_map.ring]
    # With at least two more replicas than racks, the driver can name one node twice in place of another. Cassandra never does.
    if any(len(set(range_hosts)) < len(range_hosts) for range_hosts in hosts_by_range):
        raise NotLoadedError(
            f"the driver misplaces replicas of keyspace {keyspace}, which has more replicas than racks"
        )
    replicas = tuple(frozenset(node_by_id[str(host.host_id)] for host in range_hosts) for range_hosts in hosts_by_range)
    if not all(replicas):
        raise NotLoadedError(f"the replicas of keyspace {keyspace} are not known")
    return Ring(tuple(token.value for token in token_map.ring), replicas)
