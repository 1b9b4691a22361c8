"""What Cassandra's read repair does to the row of a replica that has missed a write."""

import pytest
from cassandra import ConsistencyLevel
from cassandra.query import SimpleStatement

from fluvial.base.cassandra import connected
from fluvial.deployment.provision.tables import ensure_keyspace
from support.oracle_tables import read_table
from support.servers import unique_keyspace

pytestmark = [pytest.mark.integration, pytest.mark.faults]

# So many that a scan at ONE would ask the outdated replica for some.
ROWS = 30
# The consistency level at which a node only uses its own data. The driver has no name for it.
NODE_LOCAL = 11


@pytest.mark.parametrize(("read_repair", "outdated_row"), [("BLOCKING", (2, 1)), ("NONE", (1, 1))])
def test_only_a_quorum_is_sure_to_have_a_whole_row(three_nodes, read_repair, outdated_row):
    keyspace = unique_keyspace("repair")
    cassandra = three_nodes.settings.cassandra.model_copy(update={"keyspace": keyspace, "replication_factor": 3})
    table = f"{keyspace}.versions"
    with connected(cassandra, "write") as session:

        def execute(query, level, host=None):
            rows = session.execute(SimpleStatement(query, consistency_level=level), host=host, timeout=60)
            return list(map(tuple, rows))

        ensure_keyspace(session, cassandra)
        columns = "id int PRIMARY KEY, selected int, other int"
        session.execute(f"CREATE TABLE {table} ({columns}) WITH read_repair = '{read_repair}'", timeout=60)
        hosts = session.cluster.metadata.all_hosts()
        for key in range(ROWS):
            outdated_host = hosts[key % len(hosts)]
            for host in hosts:
                version = 1 if host is outdated_host else 2
                values = f"VALUES ({key}, {version}, {version}) USING TIMESTAMP {version}"
                execute(f"INSERT INTO {table} (id, selected, other) {values}", NODE_LOCAL, host)
            source = f"FROM {table} WHERE id = {key}"
            assert execute(f"SELECT selected {source}", ConsistencyLevel.ALL) == [(2,)]
            assert execute(f"SELECT selected, other {source}", NODE_LOCAL, outdated_host) == [outdated_row]

    rows = read_table(cassandra.contact_points.split(","), cassandra.port, keyspace, "versions")
    assert [(row["selected"], row["other"]) for row in rows] == [(2, 2)] * ROWS
