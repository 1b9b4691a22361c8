"""What edits, comparisons, audits and erasures cost while the services of the social feed are running."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from hashlib import md5
from pathlib import Path

import processes
from application import Application, Setup, open_application
from bench import Bench, Result
from social_input import SocialInput

from fluvial.base.cassandra import connected
from fluvial.cli.compare import EXIT_DIFFERENT
from fluvial.stream_apps.plan.loading import load_catalog

EDIT_RATIO = "apply of a new column ÷ backfill, time"
COMPARE_RATIO = "compare ÷ backfill, time"
AUDIT_RATIO = "audit ÷ backfill, time"
ERASURE_RATIO = "erasure of 1,000 ids ÷ of one, time"
ERASED_IDS = 1_000
POLL_SECONDS = 0.2
NEW_COLUMN = ("AS fans FROM", "AS fans, max(event_time) AS latest FROM")
NEW_TYPE = ("count(*) AS likes, max(event_time) AS seen", "count(*)::DOUBLE AS likes, max(event_time) AS seen")
_TYPE_OF_LIKES = (
    "SELECT type FROM system_schema.columns "
    "WHERE keyspace_name = %s AND table_name = 'user_activity' AND column_name = 'likes'"
)


def measure_edits(bench: Bench) -> Result:
    """Backfill the social feed, and then time each command, including its start."""
    with open_application(bench, Setup(bench.sizes.social_likes, input=SocialInput())) as application:
        deployment = application.deployment
        application.publish_initial_rows()
        application.publish_until(application.history.events)
        backfill = application.catch_up()
        seconds = {"backfill": backfill.seconds}
        with deployment.start("run"):
            deployment.run("sql", "FROM totals", "--wait", "--timeout", "600")
            seconds["audit"] = deployment.run("audit", "--recompute").seconds
            _edit(application, *NEW_COLUMN)
            seconds["comparison"] = deployment.run("compare", "post_likes", exit_code=EXIT_DIFFERENT).seconds
            assert "post_likes: 0 added, 0 removed" in deployment.log.read_text()  # an error has the same exit code
            edit = deployment.run("apply", "--yes")
            seconds["edit"] = edit.seconds
            _edit(application, *NEW_TYPE)
            seconds["incomplete table"] = _measure_replacement(application)
            row_count = asyncio.run(application.check())
            seconds["erasure of one id"] = _erase(application, range(1)).seconds
            seconds["erasure of many ids"] = _erase(application, range(1, 1 + ERASED_IDS)).seconds
        figures = {f"seconds of the {name}": value for name, value in seconds.items()} | {
            EDIT_RATIO: seconds["edit"] / backfill.seconds,
            COMPARE_RATIO: seconds["comparison"] / backfill.seconds,
            AUDIT_RATIO: seconds["audit"] / backfill.seconds,
            ERASURE_RATIO: seconds["erasure of many ids"] / seconds["erasure of one id"],
        }
        result = Result("", application.events, edit.seconds, edit.cpu_seconds, edit.peak_mb, figures=figures)
        return replace(result, note=f"all {row_count:,} rows equal SQL after the edits")


def _edit(application: Application, old_text: str, new_text: str) -> None:
    settings = application.deployment.settings
    path = Path(settings.worker.declarations)
    assert path.read_text().count(old_text) == 1
    path.write_text(path.read_text().replace(old_text, new_text))
    application.catalog = load_catalog(settings)


def _measure_replacement(application: Application) -> float:
    """Return the seconds from the end of the former table to that of the command, by which the new one is complete."""
    cassandra = application.deployment.settings.cassandra
    with connected(cassandra, "read") as session, ThreadPoolExecutor(1) as pool:
        applying = pool.submit(application.deployment.run, "apply", "--yes")
        last_seen = time.monotonic()
        while wait([applying], POLL_SECONDS).not_done:
            if [row[0] for row in session.execute(_TYPE_OF_LIKES, [cassandra.keyspace])] == ["bigint"]:
                last_seen = time.monotonic()
        applying.result()
        return time.monotonic() - last_seen


def _erase(application: Application, numbers: range) -> processes.Usage:
    """Erase users of average activity. `person` in social-input.sql has their ids."""
    first_user = application.history.events // 40
    ids = ("u" + md5(f"user{first_user + number}".encode()).hexdigest()[:16] for number in numbers)
    path = Path(application.deployment.settings.worker.declarations).with_name("erased.csv")
    path.write_text("\n".join(ids))
    return application.deployment.run("erase", "--key", "user_id", "--ids", str(path), "--keep-snapshots", "--yes")
