"""Audits that read each of three Cassandra replicas separately: they find differences and do not repair them.

pytest tests/faults/trials_audit_replicas.py
"""

from collections.abc import Iterator
from typing import Any

import pytest
from cassandra.query import SimpleStatement

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics.progress import no_report
from fluvial.errors import AuditError
from fluvial.operations.audit.auditor import Auditor
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.results import Audit
from fluvial.operations.cluster import LocalCluster
from fluvial.pipelines.audit.tables import views
from fluvial.pipelines.oracle.comparison import NODE_LOCAL
from fluvial.settings import KafkaSettings, Settings
from support.deployment import BASE, MINUTE, Deployment, deployment, sample_records

pytestmark = [
    pytest.mark.integration,
    pytest.mark.faults,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


@pytest.fixture(scope="module")
def running(
    kafka: KafkaSettings, three_nodes: LocalCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    cassandra = three_nodes.settings.cassandra.model_copy(
        update={"request_timeout_seconds": 60.0, "write_consistency": "ALL"}
    )
    settings = Settings(kafka=kafka, cassandra=cassandra)
    with deployment(settings, tmp_path_factory.mktemp("audit"), replicas=3) as d:
        d.publish(sample_records())
        d.run()
        yield d


def audit(d: Deployment, **options: Any) -> Audit:
    return Auditor(d.settings, d.catalog, [d.minute.name], no_report).audit(RowAuditOptions(**options))


def execute_on_replica(d: Deployment, number: int, statement: str) -> str:
    """Run a statement on one replica only; return its address."""
    with connected(d.settings.cassandra, "write", keyspace=d.settings.cassandra.keyspace) as session:
        view = views(session, d.settings.cassandra, consistency="", replicas=True)[number]
        session.execute(SimpleStatement(statement, consistency_level=NODE_LOCAL), host=view.host, timeout=30)
        return view.name


def test_audit_names_the_replica_that_differs(running: Deployment) -> None:
    clean = audit(running, replicas=True)
    assert clean.ok
    assert [(t.view.alone, t.outcomes) for t in clean.tables] == [(True, {"equal": 16})] * 3

    def where(minute: int) -> str:
        start = BASE + minute * MINUTE
        return f"WHERE sensor_id = 's1' AND metric = 'm' AND day = '2023-11-14' AND window_start = {start}"

    name = running.minute.name
    changed = execute_on_replica(running, 1, f"UPDATE {name} USING TIMESTAMP 500 SET count = 7 {where(0)}")
    lost = execute_on_replica(running, 2, f"DELETE FROM {name} USING TIMESTAMP 500 {where(1)}")
    for _ in range(2):  # an audit does not repair replicas
        found = audit(running, replicas=True)
        assert not found.ok
        differences = {(t.view.name, d.kind, d.column) for t in found.tables for d in t.differences}
        assert differences == {
            (changed, "cell", "count"),
            (changed, "write timestamp", "count"),
            (lost, "missing", None),
        }


def test_audit_of_all_replicas_fails_when_a_node_is_down(running: Deployment, three_nodes: LocalCluster) -> None:
    three_nodes.kill("cassandra-3")
    try:
        with pytest.raises(AuditError, match="does not answer"):
            audit(running, replicas=True)
        with pytest.raises(AuditError, match=r"cannot read .* from ALL"):
            audit(running, consistency="ALL")
        assert audit(running, consistency="LOCAL_QUORUM").tables[0].outcomes["equal"] >= 14
    finally:
        three_nodes.start_server("cassandra-3")
