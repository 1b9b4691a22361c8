"""Bugs that the checks of a simulated run must detect. Each replaces one function of the product."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from unittest import mock

import numpy as np

from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.transport.fetch import FinishedPrefix
from fluvial.base.transport.publisher import Delivery
from fluvial.pipelines.engine.accumulators.plain import PlainAccumulator
from fluvial.pipelines.engine.aligned_windows import AlignedWindows
from fluvial.pipelines.engine.layout import ADD, NO_TIME
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.alerts.corrections import pending as pending_alerts
from fluvial.pipelines.operators.alerts.corrections.pending import PendingCorrections
from fluvial.pipelines.operators.alerts.operator import RowRule, SilenceRule
from fluvial.pipelines.operators.copy import repartition as rekeying
from fluvial.pipelines.operators.windows.previews import Previews
from fluvial.pipelines.operators.windows.repair.recompute import WindowRecomputation
from fluvial.pipelines.operators.windows.repair.state import WindowRepairs
from fluvial.pipelines.repair import corrections
from fluvial.pipelines.repair.corrections import CorrectionEncoder
from fluvial.pipelines.testing.alert_history import MemoryHistory
from fluvial.sinks import app as sink_app
from fluvial.sinks import rows as sink_rows
from fluvial.sinks import tables
from fluvial.sinks.app import Sink
from fluvial.sinks.rows import RowTimestamps, group_keys
from fluvial.stream_apps.checkpoints.snapshots import stored_field
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.batches import path as batch_path
from fluvial.stream_apps.worker.batches.scheduler import BatchScheduler
from fluvial.stream_apps.worker.publishing import Publishers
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
def wall_clock_write_timestamp(stamps: Any, columns: Any, retention_days: int) -> RowTimestamps:
    """Use the driver's default."""
    return _written_now(stamps(columns, retention_days))


@plant(plan_filters.sink_zombie, tables, "result_timestamps")
def row_of_a_zombie_is_not_stamped(stamps: Any, columns: Any, retention_days: int) -> RowTimestamps:
    """Use the wall clock after a pause."""
    right = stamps(columns, retention_days)
    return _written_now(right) if _process().was_paused else right


@plant(plan_filters.corrected, tables, "result_timestamps")
def no_generation_in_the_timestamp(stamps: Any, columns: Any, retention_days: int) -> RowTimestamps:
    """Do not let corrected rows replace older ones."""
    right = stamps(columns, retention_days)
    return RowTimestamps(right.written & MAX_OFFSET, right.expires_ms)


@plant(plan_filters.old_rows, tables, "result_timestamps")
def time_to_live_from_now(stamps: Any, columns: Any, retention_days: int) -> RowTimestamps:
    """Count the retention from the time of writing instead of the window's end."""
    right = stamps(columns, retention_days)
    expires = np.full(len(right.written), _now_ms() + retention_days * DAY_MS, np.int64)
    return RowTimestamps(right.written, None if right.expires_ms is None else expires)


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


@plant(plan_filters.sums, PlainAccumulator, "run")
def per_batch_sums(run: Any, accumulator: PlainAccumulator, tape: Any, inputs: Any) -> Any:
    """Add the events of each batch backwards, so that rounding depends on the batches."""
    steps = tape.steps.copy()
    others = np.flatnonzero(steps["action"] != ADD)
    for first, end in zip([0, *(others + 1)], [*others, len(steps)], strict=True):
        steps[first:end] = steps[first:end][::-1].copy()
    return run(accumulator, replace(tape, steps=steps) if "sum" in accumulator.aggregate.state else tape, inputs)


@plant(plan_filters.restarts, Worker, "_positions")
async def positions_from_committed_offsets(positions: Any, worker: Any, tps: Any) -> Any:
    """Resume from the committed offsets instead of the checkpoint's."""
    found = await positions(worker, tps)
    return {tp: worker.app._group.committed.get(tp, start) for tp, start in found.items()}


@plant(plan_filters.many_restarts, AlignedWindows, "restore")
def checkpoint_without_partition_time(restore: Any, windows: AlignedWindows, state: Any) -> None:
    held = {name: np.array(a) for name, a in state.items()}
    stored_field(held, "windows.partition", "time")[:] = NO_TIME
    held["windows.upstream_times"][:] = NO_TIME
    restore(windows, held)


@plant(plan_filters.many_restarts, AlignedWindows, "restore")
def checkpoint_without_watermarks(restore: Any, windows: AlignedWindows, state: Any) -> None:
    """Forget which windows are closed, so that late events are counted."""
    held = {name: np.array(a) for name, a in state.items()}
    for table, field in (("keys", "time"), ("keys", "closed_through"), ("partition", "closed_through")):
        stored_field(held, f"windows.{table}", field)[:] = NO_TIME
    restore(windows, held)


@plant(plan_filters.many_restarts_and_repeats, AlignedWindows, "restore")
def checkpoint_without_identities(restore: Any, windows: AlignedWindows, state: Any) -> None:
    """Forget which events the open windows have, so that duplicates are counted."""
    restore(windows, state)
    for slot in np.flatnonzero(windows.arrays.windows["key"] >= 0):
        window = windows.arrays.windows[slot]
        at, size = int(window["identities"]), 1 << int(window["identities_class"])
        for name in ("key", "value"):
            windows.arrays.arena[name][at : at + size] = NO_TIME
        window["identities_count"] = window["log_bytes"] = 0


@plant(plan_filters.restarts, AlignedWindows, "restore")
def state_not_restored(*_: Any) -> None:
    """Resume from the checkpoint's offset with empty windows."""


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


@plant(plan_filters.many_restarts, RowRule, "restore")
def open_alerts_forgotten(*_: Any) -> None:
    pass


@plant(plan_filters.many_restarts, SilenceRule, "restore")
def silence_forgotten(*_: Any) -> None:
    pass


@plant(plan_filters.corrected, Aggregation, "columns")
def generation_not_raised(columns: Any, aggregation: Aggregation, rows: Any) -> Any:
    aggregation.generation = 0
    return columns(aggregation, rows)


@plant(plan_filters.garbage, batch_path, "encode_output")
def dead_letters_are_only_counted(encode: Any, out: Any, *more: Any) -> Any:
    return encode(replace(out, dead=[]), *more)


@plant(plan_filters.always, batch_path, "encode_output")
def late_events_are_only_counted(encode: Any, out: Any, *more: Any) -> Any:
    return encode(replace(out, late=[]), *more)


@plant(plan_filters.rekeying_restarts, rekeying, "upstream_columns")
def copies_with_new_identities(columns: Any, partition: int, offset: I64, index: I64) -> Any:
    """Name copies by the number of starts, so that those of a restart are counted again."""
    return columns(partition, offset, index + int(_process().name.rpartition("#")[2]) - 1)


# --- repairs


@plant(plan_filters.restarts_amid_repairs, WindowRepairs, "restore")
def late_events_forgotten(restore: Any, repairs: WindowRepairs, *state: Any) -> None:
    """Resume from a checkpoint without what was still to be repaired."""
    restore(repairs, *state)
    repairs._entries = repairs._entries[:0]


@plant(plan_filters.restarts_amid_repairs, WindowRepairs, "state")
def running_repair_is_not_in_the_checkpoint(state: Any, repairs: WindowRepairs, buffer: Any) -> Any:
    taken, repairs._taken = repairs._taken, repairs._taken[:0]
    try:
        return state(repairs, buffer)
    finally:
        repairs._taken = taken


@plant(plan_filters.corrections_lost, Publishers, "publish_and_wait")
async def repair_settled_before_the_acknowledgement(_: Any, publishers: Publishers, output: Any) -> None:
    await publishers.publish(output)


@plant(plan_filters.with_late_events, WindowRecomputation, "_stamp")
def correction_with_an_old_offset(stamp: Any, *arguments: Any) -> Any:
    """Give corrected rows an offset that is not above those of the rows that they replace."""
    columns = stamp(*arguments)
    return columns | {"source_offset": longs(columns["source_offset"].values // 2)}


@plant(plan_filters.with_late_events, corrections, "encode_deletions")
def merged_sessions_remain(encode: Any, *arguments: Any) -> Any:
    return replace(encode(*arguments), records=[])


@plant(plan_filters.with_late_events, Aggregation, "_delete_former_starts")
def early_row_of_a_session_remains_under_its_former_start(*_: Any) -> None:
    return None


@plant(plan_filters.late_events_of_rollups, Previews, "_drop_outdated")
def preview_counts_besides_its_final_row(drop: Any, previews: Previews) -> None:
    previews._finals = [previews._finals[0][:, :0]]
    drop(previews)


@plant(plan_filters.late_events_of_rollups, Previews, "as_events")
def early_rows_of_rollups_lack_previews(*_: Any) -> None:
    return None


@plant(plan_filters.with_late_events, sink_app, "deletion_batches")
def deletion_without_its_timestamp(
    batches: Any, plan: Any, columns: Any, rows: I64, timestamps: I64, **size: int
) -> Any:
    return batches(plan, columns, rows, np.zeros_like(timestamps), **size)


@plant(plan_filters.late_events_of_rollups, CorrectionEncoder, "encode_copies")
def corrections_do_not_reach_rollups(*_: Any) -> Any:
    return []


@plant(plan_filters.with_late_events, CorrectionEncoder, "encode_alert_requests")
def corrections_do_not_reach_alerts(*_: Any) -> Any:
    return []


@plant(plan_filters.restarts_while_alerts_wait, PendingCorrections, "restore")
def pending_alerts_forgotten(*_: Any) -> None:
    pass


@plant(plan_filters.with_late_events, MemoryHistory, "wait_until_written")
async def alerts_corrected_before_the_sink_has_written(*_: Any) -> None:
    pass


@plant(plan_filters.rows_after_corrections, pending_alerts, "_load_state")
def worker_keeps_the_uncorrected_state_of_a_rule(*_: Any) -> bool:
    return True
