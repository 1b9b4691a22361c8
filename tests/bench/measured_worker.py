"""Fluvial's worker with one pipeline, measured: ``measured_worker.py SETTINGS TOPIC TABLE PIPELINE PARTITIONS``.

It prints the number of records whose results have been acknowledged by Kafka. With only ``SETTINGS PARTITIONS``, it runs the
declarations of the settings.
"""

import asyncio
import logging
import sys
from collections.abc import Mapping

from faust.types import TP
from workloads import catalog_of

from fluvial.base.transport.registry import Registry
from fluvial.services.lifecycle import run_apps
from fluvial.services.worker import Worker, build_worker
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog

EVERY_SECONDS = 0.01


async def main(settings: Settings, pipeline_arguments: list[str], partitions: int) -> None:
    """Run the worker until it is killed."""
    catalog = catalog_of(*pipeline_arguments) if pipeline_arguments else load_catalog(settings)
    worker = build_worker(settings, catalog, Registry(settings.registry))
    _hold_until_assigned(worker, partitions)
    running = asyncio.create_task(run_apps([worker.app]))
    printed = 0
    while not running.done():
        await asyncio.sleep(EVERY_SECONDS)
        done = _acknowledged(worker)
        if len(done) == partitions and (handled := sum(done.values())) > printed:
            print("at", handled, flush=True)
            printed = handled
    await running


def _acknowledged(worker: Worker) -> dict[TP, int]:
    """Return the offsets below which all records are processed and their results acknowledged by Kafka."""
    prefixes = getattr(worker.app.consumer, "prefixes", {})
    return {tp: prefix.position for tp, prefix in list(prefixes.items())}


def _hold_until_assigned(worker: Worker, partitions: int) -> None:
    """Start reading only when this process has its share of the partitions, not all of them."""
    find = worker.app.positions
    assert find is not None

    async def positions(tps: frozenset[TP]) -> Mapping[TP, int]:
        while len(assigned := worker.app.consumer.assignment()) != partitions:  # noqa: ASYNC110 — Faust has no event for this
            await asyncio.sleep(EVERY_SECONDS)
        found: Mapping[TP, int] = await find(frozenset(tps & assigned))
        return found

    worker.app.positions = positions


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main(Settings.model_validate_json(sys.argv[1]), sys.argv[2:-1], int(sys.argv[-1])))
