"""The order in which a resize seals the partitions of the former tasks."""

from unittest.mock import Mock

import pytest

from fluvial.operations.apply.resize import replaced_tasks
from fluvial.operations.apply.resize.replaced_tasks import ReplacedTasks
from fluvial.settings import Settings
from support.routed_tasks import EVENTS, declare

CATALOG = declare(f"{EVENTS} CREATE MATERIALIZED VIEW total AS SELECT count(*) AS events FROM t;", 2)
TABLE = CATALOG.tables["t"].task_topic
SHUFFLE = CATALOG.views[-1].shuffle_topic


@pytest.mark.parametrize(
    ("members", "patience_seconds", "awaited_lags"),
    [(["worker"], 600, [2, 1, 0]), (["worker"], -1, [2]), ([], 600, [])],
    ids=["running workers", "slow workers", "no workers"],
)
async def test_workers_can_finish_their_epoch_behind_sealed_tables(
    members, patience_seconds, awaited_lags, monkeypatch
):
    steps = []
    lags = iter([2, 1, 0])

    def read_lag(_group, topics):
        assert topics == {SHUFFLE}
        steps.append(next(lags))
        return steps[-1]

    async def publish(seals, _publisher):
        steps.extend(seal.topic for seal in seals)
        return []

    admin = Mock(describe_group=lambda _: Mock(members=members))
    monkeypatch.setattr(replaced_tasks, "KafkaAdmin", Mock(connect=lambda _: admin))
    monkeypatch.setattr(replaced_tasks, "GroupProgress", lambda *_, **__: Mock(lag=read_lag))
    monkeypatch.setattr(replaced_tasks, "open_checkpoints", Mock())
    monkeypatch.setattr(replaced_tasks, "publish_output", publish)
    monkeypatch.setattr(replaced_tasks, "POLL_SECONDS", 0)
    monkeypatch.setattr(replaced_tasks, "LAST_EPOCH_SECONDS", patience_seconds)
    factory = Mock(plans=CATALOG.plans(), partitions={TABLE: 2, SHUFFLE: 2})

    await ReplacedTasks(Settings(), factory, Mock(), Mock()).seal(Mock(), 1)

    assert steps == [TABLE, TABLE, *awaited_lags, SHUFFLE, SHUFFLE]
