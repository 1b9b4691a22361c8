"""Fluvial's worker computes views until their rows are in the result topics: ``measured_views.py SETTINGS``.

This is `fluvial run --until-caught-up` without its sink. It prints its measurements since it got its partitions, as JSON.
"""

import asyncio
import json
import logging
import os
import sys
import time

from faust.types import TP
from processes import peak_mb

from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import Registry
from fluvial.services.lifecycle import run_apps
from fluvial.services.worker import Worker, build_worker
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks

# As in `fluvial.services.together`, which would also load the sink.
POLL_SECONDS = 0.01
MAX_RECORDS_PER_SECOND = 10_000_000


async def main(settings: Settings) -> None:
    """Run the worker until it has caught up."""
    worker = build_worker(settings, load_catalog(settings), Registry(settings.registry))
    worker.prepare_bounded_run()
    await run_apps([worker.app], _measure(worker, GroupProgress(settings.kafka), settings.worker.group))


async def _measure(worker: Worker, progress: GroupProgress, group: str) -> None:
    await worker.assigned.wait()
    started = time.perf_counter()
    cpu_before = time.process_time()
    await _wait_for_ends(worker, progress, group)
    while await worker.extension(ViewTasks).mark_dirty_views():
        await _wait_for_ends(worker, progress, group)
    measurements = {
        "seconds": time.perf_counter() - started,
        "cpu_seconds": time.process_time() - cpu_before,
        "peak_mb": peak_mb("self"),
    }
    print(json.dumps(measurements), flush=True)
    os._exit(0)  # nobody reads the checkpoint of an orderly stop


async def _wait_for_ends(worker: Worker, progress: GroupProgress, group: str) -> None:
    """Return when all records are processed, also those that result from them, and Kafka has acknowledged the output."""
    topics = {partition.topic for partition in worker.stages}
    reached_ends = None
    while True:
        positions = await asyncio.to_thread(progress.positions, group, topics)
        ends = {TP(position.topic, position.partition): position.end for position in positions}
        if ends == reached_ends:
            return
        while lag := sum(max(end - worker.stages[tp].next_offset, 0) for tp, end in ends.items()):  # noqa: ASYNC110 — no event
            await asyncio.sleep(max(lag / MAX_RECORDS_PER_SECOND, POLL_SECONDS))
        await worker.finish()
        reached_ends = ends


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main(Settings.model_validate_json(sys.argv[1])))
