"""Bugs that the checks of a simulated run must detect. Each replaces one function of the product."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from unittest import mock

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.fetch import FinishedPrefix
from fluvial.base.transport.publisher import Delivery
from fluvial.sinks import app as sink_app
from fluvial.sinks import rows as sink_rows
from fluvial.sinks import tables
from fluvial.sinks.app import Sink
from fluvial.sinks.rows import RowTimestamps, group_keys
from fluvial.stream_apps.plan.results import ResultTable
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.batches import path as batch_path
from fluvial.stream_apps.worker.batches.scheduler import BatchScheduler
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.loop import Process, current_process
from support.simulated import plan_filters
from support.simulated.long_plans import START_MS
from support.simulated.runs import Plan


@dataclass(frozen=True, slots=True)
class Plant:
    """A bug. ``planted`` patches it in; ``aim`` returns a plan that may trigger it, possibly changed, or None."""

    planted: Callable[[], AbstractContextManager[object]]
    aim: Callable[[Plan], Plan | None]


PLANTS: dict[str, Plant] = {}


def plant(aim: Callable[[Plan], Plan | bool], owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Register a function that replaces ``owner.name`` and gets the original as its first argument."""

    def aimed(plan: Plan) -> Plan | None:
        found = aim(plan)
        return (plan if found else None) if isinstance(found, bool) else found

    def register(wrong: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        def replacement(*arguments: Any, **options: Any) -> Any:
            return wrong(original, *arguments, **options)

        PLANTS[wrong.__name__.replace("_", " ")] = Plant(partial(mock.patch.object, owner, name, replacement), aimed)

    return register


def _process() -> Process:
    process = current_process()
    assert process is not None
    return process


def _now_ms() -> int:
    return START_MS + int(_process().loop.time() * 1000)


def _written_now(stamps: RowTimestamps) -> RowTimestamps:
    return RowTimestamps(np.full(len(stamps.written), _now_ms() * 1000, np.int64), stamps.expires_ms)


# --- the sink


@plant(plan_filters.sinks_killed_amid_an_outage, Sink, "_handle")
async def commit_before_the_write(handle: Any, sink: Sink, batches: Any) -> None:
    for batch in batches:
        batch.ack()
    await handle(sink, batches)


@plant(plan_filters.sinks_stopped_amid_an_outage, Sink, "_handle")
async def acknowledgement_on_exception(handle: Any, sink: Sink, batches: Any) -> None:
    try:
        await handle(sink, batches)
    finally:
        for batch in batches:
            batch.ack()


@plant(plan_filters.always, tables, "result_timestamps")
def wall_clock_write_timestamp(stamps: Any, *arguments: Any) -> RowTimestamps:
    """Use the driver's default."""
    return _written_now(stamps(*arguments))


@plant(plan_filters.sink_zombie, tables, "result_timestamps")
def row_of_a_zombie_is_not_stamped(stamps: Any, *arguments: Any) -> RowTimestamps:
    """Use the wall clock after a pause."""
    right = stamps(*arguments)
    return _written_now(right) if _process().was_paused else right


@plant(plan_filters.always, sink_rows, "_newest")
def last_of_a_batch_wins(_: Any, primary: Any, written: I64) -> I64:
    """Of several rows of one key in a batch, keep the first instead of the newest."""
    groups, count = group_keys(primary)
    first = np.full(count, len(groups), np.int64)
    np.minimum.at(first, groups, np.arange(len(groups)))
    return np.sort(first)


# --- acknowledgements


@plant(plan_filters.sinks_killed_amid_waiting_writes, FinishedPrefix, "finish")
def out_of_order_acknowledgement(finish: Any, prefix: FinishedPrefix, token: Any) -> bool:
    """Move the position past unfinished batches."""
    entry = prefix._unfinished.get(token)
    known = finish(prefix, token)
    if entry is not None:
        prefix.position = max(prefix.position, entry.end)
    return bool(known)


@plant(plan_filters.lost_deliveries, Delivery, "__await__")
def dropped_delivery_report(wait: Any, delivery: Delivery) -> Any:
    """Let workers continue before Kafka has acknowledged their results."""
    return wait(delivery) if _process().name.startswith("gateway") else asyncio.sleep(0).__await__()


@plant(plan_filters.deliveries_lost_between_checkpoints, BatchScheduler, "_finish")
async def checkpoint_of_what_is_not_published(finish: Any, *finished: Any) -> None:
    """Write checkpoints without waiting for the rows that they cover."""
    task = asyncio.create_task(finish(*finished))
    _background.add(task)
    task.add_done_callback(_background.discard)


_background: set[asyncio.Task[None]] = set()


# --- the worker's state


@plant(plan_filters.restarts, Worker, "_positions")
async def positions_from_committed_offsets(positions: Any, worker: Any, tps: Any) -> Any:
    """Resume from the committed offsets instead of the checkpoint's."""
    found = await positions(worker, tps)
    return {tp: worker.app._group.committed.get(tp, start) for tp, start in found.items()}


@plant(plan_filters.many_restarts_and_repeats, TableOperator, "restore")
def table_not_restored(*_: Any) -> None:
    """Resume from the checkpoint's offset without the stored events, so that duplicates are counted."""


@plant(plan_filters.many_restarts_with_alerts, ViewRunner, "restore")
def view_not_restored(*_: Any) -> None:
    """Resume from the checkpoint's offset without the groups and the active alerts."""


def _restored_at(by: int, restore: Any, stage: PartitionStage, snapshot: Any) -> Any:
    missing = restore(stage, snapshot)
    for c in stage.branches:
        c.next_offset = max(0, c.next_offset + by)
    return missing


@plant(plan_filters.restarts, PartitionStage, "restore")
def later_state_with_an_earlier_offset(*restored: Any) -> Any:
    """Count records again that the checkpoint has."""
    return _restored_at(-2, *restored)


@plant(plan_filters.restarts, PartitionStage, "restore")
def earlier_state_with_a_later_offset(*restored: Any) -> Any:
    """Skip records that the checkpoint does not have."""
    return _restored_at(2, *restored)


@plant(plan_filters.garbage, batch_path, "encode_output")
def dead_letters_are_only_counted(encode: Any, out: Any, *more: Any) -> Any:
    return encode(replace(out, dead=[]), *more)


# --- deletions and expiry


@plant(plan_filters.with_late_events, sink_app, "deletion_batches")
def deletion_without_its_timestamp(
    batches: Any, plan: Any, columns: Any, rows: I64, timestamps: I64, **size: int
) -> Any:
    return batches(plan, columns, rows, np.zeros_like(timestamps), **size)


@plant(plan_filters.old_rows, ResultTable, "read_expiries")
def time_to_live_from_now(read: Any, result: ResultTable, columns: Any) -> Any:
    """Count the retention from the time of writing instead of the row's time."""
    right = read(result, columns)
    return None if right is None else np.full(len(right), _now_ms() + DAY_MS, np.int64)
