"""Routed divisions on simulated servers, with kills, zombies and lost requests: the views must equal SQL."""

import pytest

from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.testing.kafka import Log
from support.simulated.view_operations import OperatedViews


class RoutedViews(OperatedViews):
    parallelism = 3

    async def _add_partitions(self) -> None:
        for table in self.catalog.tables.values():
            self.kafka.topics[table.topic].append(Log())
        await self._send_orders()

    async def _lose_positions(self) -> None:
        for process, _, _ in self._workers:
            process.kill()
        for table in self.deployment.catalog.tables.values():
            self.group(router_group(self.settings, table)).committed.clear()
        await self._send_orders()


@pytest.mark.extended
@pytest.mark.parametrize("number", [3, *(pytest.param(number, marks=pytest.mark.soak) for number in range(4, 20))])
def test_routed_views_equal_sql(number: int) -> None:
    deployment = RoutedViews(number, ["add partitions", "expire", "lose positions"])

    deployment.run()

    print(deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.division.tasks == 3
    assert deployment.find_violations() == []
