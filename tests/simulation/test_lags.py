"""Views with a ``lag`` on simulated servers: under steady traffic, and through operations and faults. All times are virtual."""

import asyncio
import itertools
import random
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from fluvial.base.diagnostics.progress import no_report
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.erase import waiting
from fluvial.serving.freshness import wait_for_views
from fluvial.settings import Clients
from fluvial.testing.cassandra import ReplicaConditions, python_value
from fluvial.testing.kafka import NetworkConditions
from support.seeds import split_seeds
from support.settings import configured
from support.simulated import view_operations
from support.simulated.long_plans import START_MS, draw_long_plan
from support.simulated.shop import write_sql
from support.simulated.sql_deployments import SqlDeployment
from support.simulated.view_operations import OperatedViews, declare, draw_steps

pytestmark = pytest.mark.extended

FIXED_SEEDS = split_seeds(range(1, 13), default=1, unit=0, ci=1)
SEED_COST = 200
TABLE = """
CREATE TABLE orders (id BIGINT NOT NULL, shop VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL)
WITH (key = 'shop', time = 'placed', identity = 'id');
"""
# The first has local epochs, and the second has barriers.
BY_SHOP = "SELECT shop, count(*) AS n FROM orders GROUP BY shop"
BY_PARITY = "SELECT id % 2 AS parity, count(*) AS n FROM orders GROUP BY ALL"
ORDER_SECONDS = 0.8
# Anything that no lag holds up takes at most so long.
PROMPT_SECONDS = 8
HOUR = "1 hour"


def write_view(name: str, select: str, lag: str = "") -> str:
    options = f"WITH (lag = '{lag}')" if lag else ""
    return f"CREATE MATERIALIZED VIEW {name} {options} AS {select};"


class LaggingShop(SqlDeployment):
    """Runs a scenario while one shop keeps ordering."""

    parallelism = 2
    gets_routers = True

    def __init__(self, views: str, scenario: Callable[["LaggingShop"], object]) -> None:
        plan = replace(
            draw_long_plan(1),
            duration=1.0,
            faults=(),
            failpoint_probability=0.0,
            fetch_wait=(0.05, 0.3),
            checkpoint_seconds=3.0,
            network_conditions=NetworkConditions(),
            replica_conditions=ReplicaConditions(),
        )
        super().__init__(plan, declare(TABLE + views).catalog, START_MS)
        self.loop._max_steps = 150_000
        self.group(self.settings.worker.group).descriptions = {}  # waits follow the positions in the commits
        self._scenario = scenario
        self._ids = itertools.count()
        self.orders = 0
        self.has_traffic = True
        self.has_finished = False

    def end_faults(self) -> None:
        """There are none, and fetches must stay quick."""

    async def operate(self) -> None:
        traffic = asyncio.create_task(self._send_traffic())
        await asyncio.sleep(20)
        await self._scenario(self)
        self.has_traffic = False
        await traffic
        self.has_finished = True

    async def _send_traffic(self) -> None:
        while self.has_traffic:
            order = {"id": next(self._ids), "shop": "corner", "placed": self.kafka.now_ms}
            await self._send([self._encode("orders", order)])
            self.orders += 1
            await asyncio.sleep(ORDER_SECONDS)

    def read(self, view: str, column: str = "n") -> list:
        kind = self.cassandra.tables[view].columns[column]
        rows = self.cassandra.read(view, self.cassandra.replicas).values()
        return [python_value(cells[column].value, kind) for cells in rows if column in cells]

    def count_missing(self, view: str) -> int:
        return self.orders - sum(self.read(view))

    async def sample(self, view: str, seconds: int) -> list[int]:
        """Return how many orders a view has in each of the next seconds."""
        counts = []
        for _ in range(seconds):
            await asyncio.sleep(1)
            counts.append(sum(self.read(view)))
        return counts

    @contextmanager
    def promptly(self, seconds: float = PROMPT_SECONDS) -> Iterator[None]:
        started = self.loop.time()
        yield
        assert self.loop.time() - started < seconds

    async def change_to(self, views: str) -> list[str]:
        """Apply other declarations, and return the names of what they have changed."""
        names = []
        self._install(declare(TABLE + views))
        await self.run_with_lease(
            "plan",
            lambda: names.extend(one.name for one in plan_changes(self.settings, self.catalog, PlanOptions()).changes),
        )
        await self._run_apply(PlanOptions())
        return names


class OverloadedShop(LaggingShop):
    """Its sinks write one row at a time, and take more than half a second for each."""

    def __init__(self, views: str, scenario: Callable[[LaggingShop], object]) -> None:
        super().__init__(views, scenario)
        self.settings = configured(self.settings, sink={"rows_per_batch": 1, "max_in_flight": 1})
        self.cassandra.conditions = ReplicaConditions(latency=(0.6, 0.7))

    def _create_clients(self) -> Clients:
        clients = super()._create_clients()
        return replace(clients, omitted_tasks=clients.omitted_tasks - {"sinks"})


def run(views: str, scenario: Callable[[LaggingShop], object], kind: type[LaggingShop] = LaggingShop) -> None:
    shop = kind(views, scenario)
    shop.run()
    print(*shop.trace.lines, sep="\n")
    assert shop._list_failures() == []
    assert shop.has_finished


@pytest.mark.parametrize("select", [BY_SHOP, BY_PARITY], ids=["local", "repartitioned"])
def test_a_view_is_refreshed_once_per_lag_until_the_lag_is_removed(select):
    async def scenario(shop):
        await asyncio.sleep(10)
        counts = await shop.sample("counts", 40)
        assert max(len(list(equal)) for _, equal in itertools.groupby(counts)) <= 10 + 3
        assert len(set(counts)) <= 2 * (40 // 10 + 1)  # its rows may arrive in two different seconds

        assert await shop.change_to(write_view("counts", select)) == []
        await asyncio.sleep(PROMPT_SECONDS)
        assert len(set(await shop.sample("counts", 10))) >= 4

    run(write_view("counts", select, "10 seconds"), scenario)


def test_nothing_that_waits_is_held_up_by_a_lag():
    views = write_view("shops", BY_SHOP, HOUR) + write_view("parities", BY_PARITY, HOUR)

    async def scenario(shop):
        assert min(shop.count_missing("shops"), shop.count_missing("parities")) > 5

        orders = shop.orders
        with shop.promptly(2 * PROMPT_SECONDS):
            await shop.run_command("wait", lambda: wait_for_views(shop.settings, shop.catalog, ["shops"], 60))
        assert sum(shop.read("shops")) >= orders > sum(shop.read("parities"))

        orders = shop.orders
        with shop.promptly(4 * PROMPT_SECONDS):  # this one follows checkpoints
            catalog = shop.deployment.catalog
            await shop.run_command(
                "erase", lambda: waiting.wait_for_views(shop.settings, catalog, catalog.views, no_report)
            )
        assert sum(shop.read("parities")) >= orders

        await asyncio.sleep(PROMPT_SECONDS)
        assert len(set(await shop.sample("parities", 5))) == 1

        shop.has_traffic = False
        await asyncio.sleep(PROMPT_SECONDS)
        assert shop.count_missing("shops") == shop.count_missing("parities") == 0

    run(views, scenario)


def test_a_view_is_as_fresh_as_its_freshest_reader_and_no_reader_is_fresher_than_it_asks():
    views = (
        write_view("shops", BY_SHOP, HOUR)
        + "CREATE MATERIALIZED VIEW busy WITH (alert = true) AS SELECT shop, n FROM shops WHERE n > 0;"
        + write_view("total", "SELECT sum(n)::BIGINT AS n FROM shops", HOUR)
    )

    async def scenario(shop):
        assert len(set(await shop.sample("busy", 10))) >= 3
        assert shop.count_missing("shops") < PROMPT_SECONDS / ORDER_SECONDS < shop.count_missing("total")

    run(views, scenario)


def test_rows_become_final_on_time_and_cost_one_epoch():
    select = """SELECT *, start + INTERVAL 97 SECOND <= now() AS final
        FROM (SELECT shop, min(placed) AS start, count(*) AS n FROM orders GROUP BY shop)"""

    async def scenario(shop):
        assert len(set(await shop.sample("shops", 70))) == 1
        assert shop.read("shops", "final") == [False]
        await asyncio.sleep(97 - 90 + PROMPT_SECONDS)
        assert shop.read("shops", "final") == [True]

    run(write_view("shops", select, HOUR), scenario)


def test_a_view_without_a_lag_publishes_less_while_its_sink_is_behind():
    copies = 24
    select = f"SELECT copy, count(*) AS n FROM orders, unnest(range({copies})) AS copies(copy) GROUP BY copy"

    async def scenario(shop):
        await asyncio.sleep(60)
        published = sum(len(log.records) for log in shop.kafka.topics["fluvial.counts"])
        assert published < copies * shop.orders / 2
        assert min(shop.read("counts")) > shop.orders - 40 / ORDER_SECONDS

    run(write_view("counts", select), scenario, OverloadedShop)


def test_views_with_lags_equal_sql_through_operations_and_faults(seed, monkeypatch):
    def add_lag(match):
        lag = random.Random(f"{seed} {match[0]}").choice(["5 seconds", "40 seconds"])
        return f"{match[0]} WITH (lag = '{lag}')"

    monkeypatch.setattr(view_operations, "write_sql", lambda file: re.sub(r"VIEW \w+", add_lag, write_sql(file)))
    deployment = OperatedViews(seed, draw_steps(seed))

    deployment.run()

    assert deployment.find_violations() == []
