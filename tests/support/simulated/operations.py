"""Simulated runs in which an operator applies changes, replays and erases, amid faults and late events.

In the end, every table must equal SQL over the events that were not erased, by the last declaration.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

from fluvial import Count, Declaration, Last, Latest, Max, Pipeline, Session, Sum, Topic, Tumbling
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.operations.apply.planning.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.erase import Erasure
from fluvial.pipelines.replay.plan import ReplayRequest
from fluvial.pipelines.replay.run import ReplayRun
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.loop import Trace
from fluvial.testing.simulation import FAR_MS, Message
from support.deployment import READING
from support.pipeline_sql import table_sql
from support.simulated import blocking
from support.simulated.deployments import SimulatedDeployment
from support.simulated.long_plans import START_MS, draw_long_plan
from support.sql import differences, query
from support.steps import apply_plan

READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id", identity="sequence")
SENSORS = ("a", "b", "d", "e")
ERASED_SENSOR = "b"
TABLES_BY_SENSOR = ("windows", "visits", "newest")
EVENTS = 90
LATE_SHARE = 0.3
TOTALS_MS = 60_000


@dataclass(frozen=True)
class Variant:
    """What changes of the declaration alter."""

    window_ms: int = 10_000
    gap_ms: int = 4_000
    has_peak: bool = False


@cache
def declare(variant: Variant) -> Catalog:
    """Return windows, sessions and the latest reading of each sensor, and a rollup of all sensors."""
    by_sensor = partial(Pipeline, READINGS, key="sensor_id")
    timing = {"lateness_ms": 1_000, "time": "partition"}
    sums = {"count": Count(), "sum": Sum("value")}
    peak = {"max": Max("value")} if variant.has_peak else {}
    windows = by_sensor(window=Tumbling(variant.window_ms), aggregates=sums | peak, table="windows", **timing)
    visits = by_sensor(window=Session(variant.gap_ms), aggregates=sums, table="visits", **timing)
    newest = by_sensor(window=Latest(), aggregates={"value": Last("value")}, table="newest")
    totals = Pipeline(windows, key=(), window=Tumbling(TOTALS_MS), aggregates={"sum": Sum("sum")}, table="totals")
    return Catalog([Declaration((windows, visits, newest, totals))])


class OperatedDeployment(SimulatedDeployment):
    """``commands`` are "apply" and "replay", which run in turn, and "erase", which runs at the same time as these."""

    def __init__(self, seed: int, commands: Sequence[str]) -> None:
        plan = draw_long_plan(seed)
        self.variant = Variant()
        super().__init__(
            plan,
            declare(self.variant),
            READINGS.name,
            Trace(keep=True),
            start_ms=START_MS,
            ticks=range(5, int(plan.duration), 5),
            close_ms=START_MS + FAR_MS,
        )
        self._commands = commands
        self._choices = random.Random(-seed)
        self._begin_seconds = self._choices.uniform(0.4, 0.7) * plan.duration
        self._is_erased = False
        self._returned_rows: dict[str, str] = {}
        self.events: list[dict[str, Any]] = []
        self.messages = list(self._draw_messages())

    def _draw_messages(self) -> Iterator[Message]:
        """The sensor that may be erased stops early, because its later events would be stored as usual."""
        rng = self._choices
        writer = DatumWriter(READING, self.registry.schema_id(f"{READINGS.name}-value", READING))
        for sequence, at in enumerate(sorted(rng.uniform(0, self.plan.duration) for _ in range(EVENTS))):
            sensor = rng.choice([name for name in SENSORS if name != ERASED_SENSOR or at < self._begin_seconds - 5])
            measured_at = rng.uniform(0, at) if rng.random() < LATE_SHARE else at
            event = {
                "sensor_id": sensor,
                "event_time": START_MS + int(10 * measured_at) * 100 + sequence,  # no two are equal
                "value": float(rng.randint(1, 1_000)),
                "sequence": sequence,
            }
            self.events.append(event)
            value = writer.write(event | {"metric": "m", "site": "", "unit": None})
            yield Message(at, sensor.encode(), value, copies=rng.choice([1, 1, 1, 2]))

    # --- commands

    async def operate(self) -> None:
        await asyncio.sleep(self._begin_seconds)
        await self._wait_for_erased_sensor()
        await asyncio.gather(self._apply_and_replay(), *([self._erase()] if "erase" in self._commands else []))

    async def _wait_for_erased_sensor(self) -> None:
        unsent = {message for message in self.messages if message.key == ERASED_SENSOR.encode()}
        while not unsent.issubset(self.acknowledged):  # noqa: ASYNC110 (virtual time)
            await asyncio.sleep(1)

    async def _apply_and_replay(self) -> None:
        for name in self._commands:
            if name != "erase":
                await asyncio.sleep(self._draw_pause())
                if name == "apply":
                    await self.run_with_lease(name, self._draw_change())
                else:
                    await self.run_command(name, self._draw_replay())

    def _draw_pause(self) -> float:
        return self._choices.uniform(0, self._choices.choice([1, 1, 5, 30]))

    def _draw_change(self) -> Any:
        rng = self._choices
        self.variant = Variant(rng.choice([5_000, 10_000, 20_000]), rng.choice([4_000, 9_000]), rng.random() < 0.5)
        self.catalog = declare(self.variant)
        options = PlanOptions(rebuild=(rng.choice([*TABLES_BY_SENSOR, "totals"]),))
        self.trace.note(f"declared: {self.variant}, rebuild of {options.rebuild}")

        def apply() -> None:
            apply_plan(self.settings, self.catalog, plan_changes(self.settings, self.catalog, options))

        return apply

    def _draw_replay(self) -> Any:
        rng = self._choices
        begin = START_MS + rng.choice([0, 0, 20_000])
        request = ReplayRequest(rng.choice(["windows", *TABLES_BY_SENSOR, "totals"]), begin, begin + 20_000)
        self.trace.note(f"requested: {request}")
        return lambda: asyncio.run(ReplayRun(self.settings, self.catalog, request).run())

    async def _erase(self) -> None:
        def erase() -> None:
            erasure = Erasure(self.settings, self.catalog, "sensor_id", ERASED_SENSOR)
            erasure.find()
            self.wait_for_confirmation()
            erasure.erase()

        await asyncio.sleep(self._draw_pause())
        await self.run_command("erase", erase)
        self._is_erased = True

    def wait_for_confirmation(self) -> None:
        """Block `fluvial erase` between its search and the deletion."""
        blocking.sleep(self._draw_pause())

    # --- checks

    async def read_tables(self) -> None:
        """Note the rows of the erased sensor that a reader sees after the erasure."""
        while True:
            await asyncio.sleep(3)
            for table in TABLES_BY_SENSOR if self._is_erased else ():
                if any(key[0] == ERASED_SENSOR.encode() for key in self.cassandra.read_quorum(table) or ()):
                    self._returned_rows.setdefault(table, f"{table} has erased rows at {self.loop.time():.0f} s")

    def find_violations(self) -> list[str]:
        """Return what is wrong after the run."""
        if failures := [*self.unexpected_exits, *self.loop.crashes, *filter(None, [self.stuck])]:
            return failures
        remaining = [event for event in self.events if not self._is_erased or event["sensor_id"] != ERASED_SENSOR]
        violations = list(self._returned_rows.values())
        for table in TABLES_BY_SENSOR:
            expected = query(self._write_sql(table), events=remaining)
            lines = differences(["sensor_id"], self.cassandra.read_rows(table), expected)
            violations += [f"{table}: {line}" for line in lines]
        return [*violations, *self._check_totals(remaining)]

    def _write_sql(self, table: str) -> str:
        (pipeline,) = self.catalog.select(table)
        if table == "newest":
            columns = "sensor_id, max(event_time) AS window_start, arg_max(value, event_time) AS value"
            return f"SELECT {columns} FROM events GROUP BY sensor_id"
        short_form = replace(pipeline, aggregates=tuple(pipeline.named_aggregates), value="value")
        return f"SELECT *, true AS final FROM ({table_sql(short_form, 'FROM events')})"

    def _check_totals(self, remaining: list[dict[str, Any]]) -> Iterator[str]:
        """Totals of many ids keep erased events until they are computed again. Without an erasure, both bounds are equal."""
        statement = f"SELECT event_time // {TOTALS_MS} * {TOTALS_MS} AS window_start, sum(value) AS sum FROM events"
        least = _sums_by_window(query(f"{statement} GROUP BY ALL", events=remaining))
        most = _sums_by_window(query(f"{statement} GROUP BY ALL", events=self.events))
        stored = _sums_by_window(self.cassandra.read_rows("totals"))
        for start in sorted(most.keys() | stored.keys()):
            if not least.get(start, 0) <= stored.get(start, 0) <= most.get(start, 0):
                yield f"totals: {start} has {stored.get(start)}, SQL has {least.get(start)} to {most.get(start)}"


def _sums_by_window(rows: list[dict[str, Any]]) -> dict[int, float]:
    return {row["window_start"]: row["sum"] for row in rows}
