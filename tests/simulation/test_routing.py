"""Routed divisions on simulated servers, with kills, zombies and lost requests: the views must equal SQL."""

from dataclasses import replace
from functools import partial

import pytest

from fluvial.base.formats.packs import Pack
from fluvial.base.transport.gaps import AcceptedGaps, MissingOffsetsError
from fluvial.base.transport.messages import PlainRecord
from fluvial.errors import FluvialError
from fluvial.services.worker import build_worker
from fluvial.stream_apps.views.messages.expiry_marks import TIME_HEADER
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.testing.kafka import PartitionLog
from support.seeds import mark_as_trials
from support.simulated import deployments
from support.simulated.view_operations import OperatedViews


class RoutedViews(OperatedViews):
    parallelism = 3

    async def _add_partitions(self) -> None:
        for table in self.catalog.tables.values():
            self.kafka.topics[table.topic].append(PartitionLog())
        await self._send_orders()

    def list_overtaken_records(self) -> list[list[PlainRecord]]:
        """Return for each forwarded mark the earlier orders that no pack before it has covered."""
        by_mark = []
        for task_log in self.kafka.topics["orders.fluvial-tasks.1"]:
            covered: dict[int, int] = {}
            for record in task_log.records:
                if record.value is not None:
                    offsets = enumerate(Pack.decode(record.value).next_offsets.tolist())
                    covered |= {number: max(offset, covered.get(number, 0)) for number, offset in offsets}
                elif covered and (time_ms := dict(record.headers).get(TIME_HEADER)):
                    logs = enumerate(self.kafka.topics["orders"])
                    unrouted = (one for number, log in logs for one in log.read_from(covered.get(number, 0)))
                    by_mark.append([one for one in unrouted if one.timestamp < int(time_ms)])
        return by_mark

    async def _lose_positions(self) -> None:
        for process, _ in self._workers:
            process.kill()
        for table in self.deployment.catalog.tables.values():
            self.group(router_group(self.settings, table)).committed.clear()
        await self._send_orders()


@pytest.mark.extended
@pytest.mark.parametrize("number", [3, *mark_as_trials(*range(4, 20))])
def test_routed_views_equal_sql(number: int) -> None:
    deployment = RoutedViews(number, ["add partitions", "expire", "lose positions"])

    deployment.run()

    print(deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.division.tasks == 3
    assert deployment.find_violations() == []
    assert set(map(len, deployment.list_overtaken_records())) == {0}


class OvertakenRouter(RoutedViews):
    """Kafka deletes 30 offsets before they are routed. Once a worker has refused that, the user accepts it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(3, [])
        self.plan = replace(self.plan, faults=(), duration=1.0)
        self._monkeypatch = monkeypatch
        self.errors: list[FluvialError] = []

    def is_justified(self, error: FluvialError) -> bool:
        self.errors.append(error)
        return isinstance(error, MissingOffsetsError)

    def count_missing(self) -> int:
        stages = {tp: stage for process, one in self._workers if process.alive for tp, stage in one.stages.items()}
        tables = [operator.table for stage in stages.values() for operator in stage.operators_of(TableOperator)]
        return sum(table.history.missing_records for table in tables)

    async def operate(self) -> None:
        await self._send_order()
        await self._wait_until_none(self.list_unrouted)
        log = self.kafka.topics["orders"][1]
        log.start = log.end = log.end + 30
        await self._wait_until_none(lambda: [] if self.errors else ["no worker has noticed the gap"])
        gaps = AcceptedGaps(["orders:1"])
        self._monkeypatch.setattr(deployments, "build_worker", partial(build_worker, from_available=gaps))
        for process, _ in self._workers:
            process.kill()
        await self._wait_until_none(lambda: [] if self.count_missing() == 30 else ["the gap is not counted"])


@pytest.mark.extended
def test_router_only_skips_deleted_records_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    deployment = OvertakenRouter(monkeypatch)

    deployment.run()

    assert (deployment.stuck, deployment.unexpected_exits) == (None, [])
    assert "30 offsets were deleted unread" in deployment.errors[0].message
    assert "`fluvial plan`" in deployment.errors[0].hint
