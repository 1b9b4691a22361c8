"""What a snapshot costs running views, and how long a restore onto empty servers takes."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

from application import Application, Setup, open_application
from application_live import Traffic
from bench import Bench, Result
from deployments import empty_servers
from social_input import SocialInput

from fluvial.deployment.snapshots.keeper import open_keeper

BACKFILL_RATIO = "restore ÷ backfill, time"
PAUSE_RATIO = "added delay during a snapshot ÷ usual delay"
# The probes of so many seconds before the snapshot are compared with as many from its start on.
WINDOW_SECONDS = 10
WARM_UP_SECONDS = 20


def measure_restore(bench: Bench) -> Result:
    """Backfill the social feed, take a snapshot under traffic, back it up, delete all else, and restore it."""
    with open_application(bench, Setup(bench.sizes.social_likes, input=SocialInput())) as application:
        deployment = application.deployment
        application.publish_initial_rows()
        application.publish_until(application.history.events)
        backfill = application.catch_up()
        figures = {"seconds of the backfill": backfill.seconds, **_measure_pause(application)}
        application.catch_up()
        storage = Path(deployment.settings.storage.url)
        backup = str(storage.with_name("backup"))
        figures["seconds of the backup"] = deployment.run("storage", "backup", backup).seconds
        empty_servers(deployment.settings, {})
        shutil.rmtree(storage)
        storage.mkdir()
        application.clear_cache()
        restore = deployment.run("storage", "restore", backup, "--yes")
        figures[BACKFILL_RATIO] = restore.seconds / backfill.seconds
        figures["restore ÷ backfill, CPU"] = restore.cpu_seconds / backfill.cpu_seconds
        result = Result("", application.events, restore.seconds, restore.cpu_seconds, restore.peak_mb, figures=figures)
        return replace(result, note=f"all {asyncio.run(application.check()):,} rows equal SQL")


def _measure_pause(application: Application) -> dict[str, float]:
    """The usual delay of the slowest view stands for the length of an epoch."""
    start = WARM_UP_SECONDS + WINDOW_SECONDS

    async def take_snapshot() -> None:
        await asyncio.sleep(start)
        summary = await asyncio.to_thread(lambda: open_keeper(application.deployment.settings).take("benchmark"))
        assert not summary.tail_gap, summary.tail_gap

    live = application.run_live(Traffic(seconds=start + WINDOW_SECONDS, idle_seconds=0, meanwhile=[take_snapshot]))
    before = live.select(slice(WARM_UP_SECONDS, start))
    during = live.select(slice(start, None))
    return {
        "longest delay before a snapshot, ms": before.longest_delay_ms,
        "longest delay during a snapshot, ms": during.longest_delay_ms,
        PAUSE_RATIO: max(during.longest_delay_ms - before.longest_delay_ms, 0) / before.slowest_median_ms,
    }
