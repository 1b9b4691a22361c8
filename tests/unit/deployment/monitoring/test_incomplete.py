"""What checkpoints and rebuilds say about incomplete views, also those of earlier versions."""

from types import SimpleNamespace

import pytest

from fluvial import Declaration
from fluvial.base.transport.deployment import (
    AcceptedLoss,
    DeploymentRecord,
    RebuildInput,
    ViewRebuild,
    decode_deployment,
    encode_deployment,
)
from fluvial.deployment.monitoring.incomplete import describe_losses, describe_table_lacks, describe_worker_gaps
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.tables.history import Period, TableHistory
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE_HISTORY


def test_losses_are_stored():
    deployment = DeploymentRecord(
        0, {"v": ViewRebuild("digest", 1, losses=(AcceptedLoss("lost", "sales", "records"),))}
    )
    value = encode_deployment(deployment)
    assert decode_deployment(value, 0) == deployment


def test_a_rebuild_of_version_0_3_is_incomplete_if_it_began_after_the_first_record():
    tables = (RebuildInput("sales", (0, 3), (9, 9)), RebuildInput("buyers", (0, 0), (9, 9)))
    assert describe_losses(ViewRebuild("digest", 1, "done", inputs=tables)) == [
        "up to 3 records of sales that Kafka has deleted"
    ]


def test_a_gap_that_version_0_3_has_accepted_in_a_shuffle_counts_until_the_next_generation():
    manifest = SimpleNamespace(values={"skipped": 4, "components": {"v": {"generation": 1}}})
    manifests = {StateId("v.shuffle", partition, 0): manifest for partition in range(2)}
    assert list(describe_worker_gaps("v", 1, manifests)) == ["up to 8 records of v.shuffle that a worker has skipped"]
    assert list(describe_worker_gaps("v", 2, manifests)) == []


@pytest.mark.parametrize(
    ("history", "lack"),
    [
        (TableHistory(periods=(Period(("id", "used")),)), None),
        (TableHistory(periods=(Period(("id",)),)), "older values of t.used"),
        (TableHistory(missing_records=3), "up to 3 records of t"),
    ],
)
def test_a_view_lacks_what_it_reads_of_its_table_or_fork(history, lack):
    sql = "CREATE TABLE t (id INT PRIMARY KEY, used INT, unused INT); CREATE MATERIALIZED VIEW v AS SELECT used FROM t"
    [view] = Catalog([Declaration.from_sql(sql)]).views
    shared = {"table:t": {"history": history.to_json()}, "v": {"generation": 1, SHARES: "table:t"}}
    forked = {"v": {"generation": 1, SOURCE_HISTORY: history.to_json()}}
    for components in (shared, forked):
        manifests = {StateId("t", 0, 0): SimpleNamespace(values={"components": components})}
        lacks = list(describe_table_lacks(Settings(), view, 1, manifests))
        assert [text.startswith(lack) for text in lacks] == ([True] if lack else [])
        assert not list(describe_table_lacks(Settings(), view, 2, manifests))
