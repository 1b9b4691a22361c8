"""A simulated deployment of tables and views, whose declarations change while Kafka deletes the processed records."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from faust.types import TP

from fluvial.operations.rebuild.changes import PlanOptions
from fluvial.operations.rebuild.plan import plan_changes
from fluvial.plan.graph import Catalog
from fluvial.run.applying import Application
from fluvial.sinks.tables import declared_target
from fluvial.testing.inputs import encode_rows
from fluvial.testing.kafka import HEARTBEAT_SECONDS
from fluvial.testing.loop import StuckError, Trace
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import SINKS_GROUP, Message, Plan
from fluvial.transport.messages import PlainRecord
from support.simulated.deployments import SimulatedDeployment

# How long anything may take once the faults have ended.
PATIENCE_SECONDS = 120


class ViolationError(StuckError):
    """Ends a run at the step that has gone wrong."""


class SqlDeployment(SimulatedDeployment):
    """It has a table named orders. ``expired_records`` has what Kafka has deleted, by topic."""

    def __init__(self, plan: Plan, catalog: Catalog, start_ms: int) -> None:
        super().__init__(plan, catalog, "orders", Trace(keep=True), start_ms=start_ms)
        self.expired_records = defaultdict[str, list[PlainRecord]](list)
        self._result_topics = set(self.written)

    def _encode(self, topic: str, row: dict[str, Any]) -> Message:
        schema = self.catalog.schema_of(topic)
        (record,) = encode_rows([row], topic, schema, self.registry.schema_id(f"{topic}-value", schema))
        return Message(self.loop.time(), record.key, record.value, self.rng.choice([1, 1, 1, 2]), topic)

    def _install(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.catalog = self.deployment.catalog
        self.written = {result.result_topic: declared_target(result) for result in self.catalog.select_results()}
        self._result_topics.update(self.written)

    async def _run_apply(self, options: PlanOptions) -> set[str]:
        """Return the views because of which the command has refused to change anything."""
        refused_views = set()

        def apply() -> None:
            plan = plan_changes(self.settings, self.catalog, options)
            for change in plan.changes:
                self.trace.note(f"plan: {change.action} {change.name} {change.reasons}")
            refused_views.update(change.name for change in plan.changes if change.needs)
            if not refused_views:
                self._begin_rebuild()
                application = Application(self.settings, self.catalog, plan)
                application.start()
                application.finish()

        await self.run_command("apply", apply)
        return refused_views

    def _begin_rebuild(self) -> None:
        """Is called before `apply` changes anything."""

    async def _delete_processed_records(self, absent_views: Collection[str] = ()) -> None:
        """Let the records grow old that the running views have processed and checkpointed, and that the sinks have written."""
        ends = await self._wait_for_checkpoints(absent_views)
        # No pause lasts as long as the retention, so zombies learn first that they have lost their partitions.
        await self._wait_until_none(lambda: [one.name for one in self.processes if one.alive and one.paused])
        await asyncio.sleep(HEARTBEAT_SECONDS)
        for tp, end in ends.items():
            written = self.group(SINKS_GROUP).committed.get(tp, 0) if tp.topic in self._result_topics else end
            self.expired_records[tp.topic] += self.brokers.expire(*tp, min(end, written))

    async def _wait_until_none(self, find_problems: Callable[[], Iterable[str]]) -> None:
        deadline = max(self.loop.time(), self.plan.duration) + PATIENCE_SECONDS
        while problems := list(find_problems()):
            if self.loop.time() > deadline or self._list_failures():
                raise ViolationError("; ".join(problems))
            await asyncio.sleep(2)

    async def _wait_for_checkpoints(self, absent_views: Collection[str]) -> dict[TP, int]:
        """Return the present end offsets of all topics, once the checkpoints of the other views cover them."""
        self._tick(self.kafka.now_ms)  # so that no older checkpoint does
        ends = {
            TP(topic, partition): log.end
            for topic in self.brokers.topic_ids
            for partition, log in enumerate(self.kafka.topics[topic])
        }
        await self._wait_until_none(lambda: self._find_unprocessed(ends, absent_views))
        return ends

    def _find_unprocessed(self, ends: dict[TP, int], absent_views: Collection[str]) -> Iterator[str]:
        ledgers = {TP(state.topic, state.partition): ledger for state, _, ledger in self.ledgers()}
        for view in (view for view in self.catalog.views if view.name not in absent_views):
            for tp, end in ends.items():
                covered = ledgers.get(tp, {}).get(view.name, {}).get("covered", 0)
                if tp.topic in view.topics.values() and covered < end:
                    yield f"the checkpoint of {view.name} covers {covered} of {end} in {tp.topic}[{tp.partition}]"

    def _list_failures(self) -> list[str]:
        return [*self.unexpected_exits, *self.loop.crashes, *filter(None, [self.stuck])]
