"""A view that is edited to read another table looks new there, and is refused all the same."""

from unittest import mock

import pytest
from faust.types import TP

from fluvial import Declaration
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.errors import CheckpointError
from fluvial.settings import KafkaSettings, WorkerSettings
from fluvial.stream_apps.checkpoints.format import Manifest, encode_manifest
from fluvial.stream_apps.checkpoints.keys import StateId, manifest_key
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StoredRecord
from fluvial.stream_apps.worker.assignment import Assignment
from fluvial.stream_apps.worker.stage_factory import StageFactory
from support.stages import Stages

SQL = """
CREATE TABLE refunds (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW shops AS SELECT shop FROM refunds;
"""
SALES = StateId("sales", 0, 0)


async def assign_refunds(places, record):
    """Assign the first partition of the refunds, while the view has a state in some other places."""
    manifest = encode_manifest(Manifest(5, {"components": {"shops": {"generation": 0}}}, {}))
    records = [StoredRecord(0, offset, manifest_key(place, "a", 0), manifest) for offset, place in enumerate(places)]
    store = CheckpointStore(KafkaSettings(), "checkpoints", 1, lambda spans: iter(records))
    writer = mock.Mock(store=store, publisher=mock.AsyncMock(), id_of=lambda tp: StateId(*tp, record.worker_generation))
    deployment = Stages(Declaration.from_sql(SQL)).deployment
    settings = WorkerSettings(generation=record.worker_generation)
    factory = StageFactory(settings, deployment.plans, {"refunds": mock.Mock()}, {"refunds": 2}, record)
    context = mock.Mock(states={}, stages={}, app=mock.Mock(should_stop=False), factory=factory, clients=writer.clients)
    assignment = Assignment(context, writer, None, None)
    await assignment.update(frozenset([TP("refunds", 0)]))
    return assignment.context.states


async def test_a_view_cannot_move_to_another_table():
    with pytest.raises(CheckpointError, match=r"shops has changed since the last checkpoint of sales\[0\]"):
        await assign_refunds([SALES], DeploymentRecord())


@pytest.mark.parametrize(
    ("places", "record"),
    [
        pytest.param([SALES], DeploymentRecord(0, {"shops": Rebuild("", 1)}), id="rebuilt"),
        pytest.param([SALES], DeploymentRecord(1), id="raised generation"),
        pytest.param([StateId("refunds@archive", 0, 0)], DeploymentRecord(), id="seed"),
        pytest.param([SALES, StateId("refunds", 1, 0)], DeploymentRecord(), id="moved under an earlier release"),
    ],
)
async def test_other_states_do_not_stop_it(places, record):
    assert list(await assign_refunds(places, record)) == [TP("refunds", 0)]
