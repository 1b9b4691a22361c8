"""At a reload, unchanged views keep their runners, and publish what restored ones would."""

import random
from dataclasses import replace

import pytest

from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.stage_factory import StageFactory
from support.dataflows import PARTITIONS, random_records
from support.view_runs import ViewRun, plan_catalog

SELECTS = {
    "per_site": "SELECT site, count(*) AS n FROM readings GROUP BY site",
    "per_count": "SELECT n, count(*) AS sites FROM per_site GROUP BY n",
}


class ReloadedRun(ViewRun):
    def open_successor(self, place, rebuilds):
        plans = {topic: replace(plan) for topic, plan in self._deployment.plans.items()}
        decoders = {topic: self._deployment.decoder(topic) for topic in plans}
        partitions = dict.fromkeys(plans, PARTITIONS)
        factory = StageFactory(WorkerSettings(), plans, decoders, partitions, DeploymentRecord(rebuilds=rebuilds))
        return factory.new_stage(*place, self._stages[place])

    def restart(self):
        for place, former in self._stages.items():
            snapshot = former.state()
            stage = self._stages[place] = self.open_successor(place, {})
            runners = list_runners(stage)
            assert set(list_runners(former)) <= set(runners)
            assert len(set(runners)) == len(runners)
            stage.max_ahead_ms = former.max_ahead_ms
            stage.restore(snapshot)


def list_runners(stage):
    return [runner for operator in stage.operators_of(ViewOperator) for runner in operator.runners]


@pytest.mark.slow
def test_reloads_within_epochs_equal_restarts():
    catalog = plan_catalog(SELECTS)
    restarted = ViewRun(catalog)
    reloaded = ReloadedRun(catalog)
    for run in (restarted, reloaded):
        run.feed(random_records(random.Random(1)))
    assert reloaded.rows == restarted.rows
    assert reloaded._logs == restarted._logs


def test_rebuilt_view_gets_new_runners():
    run = ReloadedRun(plan_catalog(SELECTS))
    rebuilds = dict.fromkeys(SELECTS, Rebuild("", 1))
    for place, former in run._stages.items():
        assert set(list_runners(former)).isdisjoint(list_runners(run.open_successor(place, rebuilds)))
