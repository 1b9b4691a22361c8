"""After a crash and an outage beyond Kafka's retention, one plan names all that is missing, and one `apply` goes on."""

import asyncio

import pytest

from fluvial.base.transport.gaps import GAP_HINT, MissingOffsetsError
from fluvial.deployment.monitoring.incomplete import find_incomplete_views
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.stream_apps.views.messages import expiry_marks
from fluvial.stream_apps.views.saved import task
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.testing.loop import ProcessKilled, current_process
from support.simulated.expiring_shop import (
    CUSTOMERS,
    RETENTION_SECONDS,
    STEP_SECONDS,
    TABLES,
    ExpiringShop,
    declare_views,
)

pytestmark = pytest.mark.extended

SELECTS = {
    "regions": "SELECT region, sum(cents)::BIGINT AS cents FROM orders JOIN customers USING (customer) GROUP BY ALL",
    "minutes": "SELECT shop, date_trunc('minute', placed) AS minute, sum(cents)::BIGINT AS cents FROM orders GROUP BY ALL",
    "even": "SELECT customer, count(*) AS n FROM orders GROUP BY ALL HAVING n % 2 = 0",
}
# Only a snapshot has their state at one moment.
STATEFUL_SELECTS = {
    "balances": "SELECT id, placed, sum(cents) OVER (PARTITION BY shop ORDER BY placed, id)::BIGINT AS balance FROM orders",
}
ALL_VIEWS = [*SELECTS, *STATEFUL_SELECTS]
OPTIONS = {"even": "WITH (alert = true)"}


class OvertakenShop(ExpiringShop):
    """Its first orders expire. Then the sinks crash, later the workers, and Kafka deletes the records of some topics."""

    def __init__(self, names, outage):
        selects = {name: (SELECTS | STATEFUL_SELECTS)[name] for name in names}
        super().__init__(1, TABLES + declare_views(selects, OPTIONS), selects)
        self._outage = outage
        self._may_start = {"worker": asyncio.Event(), "sink": asyncio.Event()}
        self._start_services()
        self._has_lost_topic = False
        self._fatal_failpoint = ""
        self.hints = []

    async def operate(self):
        await asyncio.gather(*map(self._move, CUSTOMERS), *(self._order(40 * age) for age in range(16)))
        await self._wait_until_none(self._find_differences)
        await self._wait_until_none(lambda: {"regions"} - list_views_with_horizon(read_manifests(self.settings)))
        await self._wait_for_checkpoints(())
        await asyncio.sleep(2 * task.SAVE_SECONDS)
        await self.run_command("snapshot", lambda: open_keeper(self.settings).take("daily"))
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)
        await self._wait_for_checkpoints(())
        await self._outage(self)
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)
        assert await self._list_incomplete() == set()
        assert (await self._plan(PlanOptions())).changes == ()

    async def lose_derived_records(self):
        await self._crash()
        await self._delete_records(kept_topics=["orders"])

        await self._run_apply(PlanOptions())

    async def lose_shuffle_topic(self):
        await self._crash()
        self._has_lost_topic = True
        self.brokers.delete(self.deployment.catalog.shuffle_topic)
        self._start_services()

        await self._run_apply(PlanOptions())

    async def lose_results(self):
        """Workers go on, and save the rows."""
        await self._stop("sink")
        await self._order_and_process()
        await asyncio.sleep(2 * task.SAVE_SECONDS)
        await self._delete_records(kept_topics=["orders", *self.deployment.plans])

        assert await self._list_incomplete() == {view.name for view in self.catalog.views}
        plan = await self._plan(PlanOptions())
        assert {change.action for change in plan.changes} == {"skip", "restore"}
        assert not plan.has_losses
        await self._run_apply(PlanOptions())

    async def lose_events(self):
        first_lost = len(self._orders)
        await self._crash()
        await self._order(0)
        await self._delete_records(kept_topics=[])

        plan = await self._plan(PlanOptions())
        views = {view.name for view in self.catalog.views}
        assert {change.name for change in plan.changes if change.needs} == {"table:orders", *views}
        self._fatal_failpoint = "restore.amid-rows"
        await self._run_apply(PlanOptions(incomplete=True))
        assert not self._fatal_failpoint
        assert await self._list_incomplete() == views

        await self._send([self._encode("orders", order) for order in self._orders[first_lost:]])
        await self._run_apply(PlanOptions(rebuild=("orders",), forgets_gaps=True))

    async def _crash(self):
        await self._stop("sink")
        await self._order_and_process()
        await self._stop("worker")

    async def _order_and_process(self):
        def count_results():
            return [sum(log.end for log in self.kafka.topics[view.result_topic]) for view in self.catalog.views]

        before = count_results()
        await self._order(0)
        await self._wait_until_none(
            lambda: ["a view is unchanged" for old, new in zip(before, count_results(), strict=True) if old == new],
            poll_seconds=0.1,
        )

    async def _stop(self, kind):
        self._may_start[kind].clear()
        for service in self.services:
            if service.kind == kind:
                service.process.kill()

    def _start_services(self):
        for may_start in self._may_start.values():
            may_start.set()

    async def _delete_records(self, kept_topics):
        """Return when a service has met a gap. Its supervisor keeps starting it."""
        for tp, end in self._list_ends().items():
            if tp.topic not in kept_topics and "delete" in self.brokers.configs[tp.topic].get(
                "cleanup.policy", "delete"
            ):
                self.brokers.expire(*tp, end, self._list_topics_of_events())
        self._start_services()
        await self._wait_until_none(lambda: [] if self.hints else ["no service has noticed a gap"])

    async def _serve(self, service, build_apps):
        await self._may_start[service.kind].wait()
        await super()._serve(service, build_apps)

    def _reach_failpoint(self, name):
        if name == self._fatal_failpoint:
            self._fatal_failpoint = ""
            current_process().kill()
            raise ProcessKilled(name)

    def is_justified(self, error):
        if isinstance(error, MissingOffsetsError):
            self.hints.append(error.hint)
            return True
        return (self._has_lost_topic and "created again" in error.message) or super().is_justified(error)

    async def _plan(self, options):
        plans = []
        await self.run_command("plan", lambda: plans.append(plan_changes(self.settings, self.catalog, options)))
        self.trace.note("\n".join(map(str, plans[0].changes)))
        return plans[0]

    async def _list_incomplete(self):
        found = []
        views = self.deployment.catalog.views
        await self.run_command("status", lambda: found.extend(find_incomplete_views(self.settings, views)))
        return {one.view for one in found}


@pytest.mark.parametrize(
    ("outage", "names", "tasks"),
    [
        pytest.param(OvertakenShop.lose_events, ["regions", "even", "balances"], 3, id="events of tasks"),
        pytest.param(OvertakenShop.lose_events, ALL_VIEWS, None, id="events", marks=pytest.mark.trial),
        pytest.param(OvertakenShop.lose_derived_records, ALL_VIEWS, 3, id="tasks", marks=pytest.mark.trial),
        pytest.param(OvertakenShop.lose_derived_records, ALL_VIEWS, None, id="shuffle", marks=pytest.mark.trial),
        pytest.param(OvertakenShop.lose_shuffle_topic, ALL_VIEWS, None, id="lost shuffle"),
        pytest.param(OvertakenShop.lose_results, ["regions", "minutes"], None, id="results"),
    ],
)
def test_one_apply_goes_on_after_all_gaps(outage, names, tasks, monkeypatch):
    monkeypatch.setattr(OvertakenShop, "parallelism", tasks)
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    monkeypatch.setattr(expiry_pacing, "IMPORT_PAUSE_MS", 0)
    monkeypatch.setattr(task, "SAVE_SECONDS", 10.0)
    deployment = OvertakenShop(names, outage)
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    assert all(hint.startswith(GAP_HINT) for hint in deployment.hints)
