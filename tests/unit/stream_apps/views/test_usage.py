"""The measured costs of views, on a clock that only one statement advances."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier, local
from types import SimpleNamespace
from unittest import mock

import pytest

from fluvial import Declaration
from fluvial.base.diagnostics import metrics
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.cli.explain_views import analyze_views, format_view
from fluvial.deployment.monitoring.view_costs import STALE_SECONDS, find_view_costs
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.replaced_views import ReplacedViewStep
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker import spare_thread, usage
from fluvial.stream_apps.worker.isolation.suspending import resume, suspend
from fluvial.stream_apps.worker.metrics import WorkerMetrics
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.usage import USAGE, PartitionUsage, ViewMeter
from support.view_runs import ViewRun

# The readers come first, so one of them runs the shared part.
SQL = """
CREATE TABLE sales (id BIGINT PRIMARY KEY, n BIGINT NOT NULL);
CREATE MATERIALIZED VIEW doubled AS SELECT n, 2 * root AS root FROM roots;
CREATE MATERIALIZED VIEW halved AS SELECT n, root / 2 AS root FROM roots;
CREATE MATERIALIZED VIEW roots AS SELECT n, cbrt(count(*)) AS root FROM sales GROUP BY n;
"""


@pytest.fixture(scope="module")
def catalog():
    return Catalog([Declaration.from_sql(SQL)])


@pytest.fixture
def clock(monkeypatch):
    clock = mock.Mock(return_value=0.0)
    run = Workspace._run_within_memory

    def run_slowly(workspace, query, *arguments):
        clock.return_value += "cbrt" in query
        return run(workspace, query, *arguments)

    monkeypatch.setattr(Workspace, "_run_within_memory", run_slowly)
    monkeypatch.setattr(spare_thread, "time", SimpleNamespace(thread_time=clock))
    return clock


def sell(run):
    """Return the manifests after 20 sales in five groups."""
    run.publish_events("sales", [{"id": number, "n": number % 5} for number in range(20)])
    run.catch_up()
    manifests = {}
    for place, stage in run._stages.items():
        assert USAGE not in stage.state()
        manifests[StateId(*place, 0)] = as_manifest(stage.usage)
    return manifests


def as_manifest(partition_usage):
    return Manifest(0, {USAGE: json.loads(json.dumps(partition_usage.report()))}, {})


def test_shared_work_counts_once_for_the_step_that_does_it(catalog, clock):
    run = ViewRun(catalog)
    worker_metrics = WorkerMetrics()
    for stage in run._stages.values():
        worker_metrics.assigned(stage)
    roots, *readers = find_view_costs(sell(run), ["doubled", "halved", "roots"])
    first_step, *_, last_step = roots.steps.values()
    assert (roots.view, first_step.changed_rows, roots.total.changed_rows) == ("roots", 20, 5)
    assert roots.total.cpu_seconds == last_step.cpu_seconds == clock() > 0
    assert roots.total.state_bytes == sum(step.state_bytes for step in roots.steps.values()) > 0
    assert [(one.total.cpu_seconds, one.total.state_bytes, one.total.changed_rows) for one in readers] == [
        (0, 0, 5)
    ] * 2

    for stage in 2 * list(run._stages.values()):
        suspend(stage, [branch for branch in stage.branches if branch.step.can_be_isolated])
        resume(stage, [branch for branch in stage.branches if branch.is_suspended])
        worker_metrics.update(stage, StageOutput())
    assert worker_metrics._counters[metrics.VIEW_CPU].counts[("roots",)] == pytest.approx(clock())


def test_one_reader_pays_for_a_view_that_is_left_out(catalog, clock):
    run = ViewRun(catalog._with_views(catalog.select_views("doubled,halved")))
    payer, other = find_view_costs(sell(run), ["doubled", "halved", "roots"])
    assert (payer.total.cpu_seconds, other.total.cpu_seconds) == (clock(), 0)
    assert payer.total.state_bytes > other.total.state_bytes == 0


def test_the_former_version_of_a_view_does_not_use_the_meter_of_the_new_plan(catalog):
    branch = ViewRun(catalog)._new_stage("sales", 0).branches[-1]
    former = ReplacedViewStep(branch.step.view, branch.step.place)
    assert ViewOperator(former, branch.operator._context)._meter is not branch.operator._meter


def test_explain_shows_no_figures_of_another_plan(catalog, monkeypatch):
    manifests = sell(ViewRun(catalog))
    monkeypatch.setattr("fluvial.deployment.monitoring.servers.require", mock.Mock())
    monkeypatch.setattr("fluvial.stream_apps.checkpoints.reading.read_newest_manifests", lambda _: manifests)
    monkeypatch.setattr("fluvial.base.transport.deployment.read_deployment", lambda _: DeploymentRecord())
    edited = Catalog([Declaration.from_sql(SQL.replace("2 * root", "3 * root"))])
    texts = {view["view"]: "\n".join(format_view(view)) for view in analyze_views(edited.views, Settings())}
    assert "nothing yet" in texts["doubled"]
    assert "whole view" in texts["roots"]


def test_the_recent_load_forgets_a_backfill_and_an_earlier_owner(monkeypatch):
    now = mock.Mock(return_value=0)
    monkeypatch.setattr(usage, "time", SimpleNamespace(monotonic=now))
    meter = ViewMeter("digest", 0, {})
    for now.return_value, meter.total.cpu_seconds in ((50, 50), (100, 55), (150, 60)):
        report = meter.report()
    assert report["total"][:2] == [60, 0.1]
    for generation, cpu_seconds in ((0, 60), (1, 0)):
        successor = ViewMeter("digest", generation, {})
        successor.restore(report)
        assert successor.report()["total"][:2] == [cpu_seconds, 0]


def test_former_generations_and_old_loads_do_not_count():
    manifests = {StateId("sales", 2, 0): Manifest(0, {}, {})}
    for generation in (0, 1):
        meter = ViewMeter("digest", generation, {})
        meter.total.cpu_seconds = 10 + generation
        manifest = manifests[StateId("sales", generation, 0)] = as_manifest(PartitionUsage({"view": meter}))
        manifest.values[USAGE]["at"] -= 2 * STALE_SECONDS
    [cost] = find_view_costs(manifests, ["view"])
    assert (cost.total.cpu_seconds, cost.total.recent_cores) == (11, 0)


def test_the_time_of_a_spare_thread_counts_for_its_caller(monkeypatch):
    def compute():
        both_running.wait(60)
        thread.seconds = 3

    both_running = Barrier(2)
    thread = local()
    monkeypatch.setattr(spare_thread, "time", SimpleNamespace(thread_time=lambda: getattr(thread, "seconds", 0)))
    started = spare_thread.read_cpu_seconds()
    with ThreadPoolExecutor(1) as pool, spare_thread.offer_threads(pool):
        spare_thread.run_both(compute, compute)
    assert spare_thread.read_cpu_seconds() - started == pytest.approx(6)
