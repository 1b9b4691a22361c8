"""A worker whose cache is smaller than its state, through a restart, an outage of the storage, and a lost file."""

import random
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from support.commands import stop
from support.metrics_port import free_port, scrape
from support.settings import configured
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, receipt VARCHAR)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
CREATE MATERIALIZED VIEW counted AS SELECT shop, count(*) AS sales FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW middle AS SELECT shop, quantile_disc(receipt, 0.5) AS receipt FROM sales GROUP BY ALL;
"""


def list_sales(seconds):
    return [
        {
            "shop": "abcdefg"[n % 7],
            "event_time": NOON + timedelta(seconds=n),
            "receipt": random.Random(n).randbytes(400).hex(),
        }
        for n in seconds
    ]


@pytest.mark.trial
def test_small_cache_changes_no_row(cluster_settings, tmp_path):
    cache = tmp_path / "cache"
    storage = tmp_path / "storage"
    cache.mkdir()
    storage.mkdir()
    settings = configured(cluster_settings, storage={"url": str(storage)}, worker={"view_cache_dir": str(cache)})
    # Only the cache can cause a checkpoint.
    small = {"FLUVIAL_WORKER__VIEW_DISK_MB": "1", "FLUVIAL_WORKER__CHECKPOINT_SECONDS": "3600"}
    port = free_port()
    with deployed_views(settings, tmp_path, SQL) as views:

        def wait_for_rows(process):
            until(lambda: process.poll() is not None or not views.differences(), 180)
            assert views.differences() == {}

        views.publish("sales", list_sales(range(0, 4_000, 2)))
        views.catch_up()
        views.publish("sales", list_sales(range(14)))
        with views.commands.started("run", "--http-port", str(port)) as process:
            wait_for_rows(process)
            metrics = scrape(port)
            assert metrics.value("fluvial_cache_misses_total") == 0
            assert metrics.value("fluvial_table_bytes", table="sales") > 1 << 20
            stop(process)

        views.publish("sales", list_sales(range(4_000, 8_000, 2)))
        with views.commands.started("run", "--http-port", str(port), **small) as process:
            wait_for_rows(process)
            until(lambda: scrape(port).value("fluvial_cache_bytes") <= 1 << 20, 60)
            unmounted = storage.rename(tmp_path / "unmounted")
            storage.touch()
            views.publish("sales", list_sales(range(14, 28)))
            until(lambda: "unavailable" in httpx.get(f"http://127.0.0.1:{port}/readyz", timeout=30).text, 60)
            storage.unlink()
            unmounted.rename(storage)
            wait_for_rows(process)
            stop(process)
        assert 0 < sum(path.stat().st_size for path in cache.glob("*/*")) <= 1 << 20

        lost_files = list(storage.glob("*/*/state/*/*"))
        for path in lost_files:
            path.write_bytes(b"damaged")
        views.publish("sales", list_sales(range(28, 42)))
        failure = views.commands.run("run", "--until-caught-up", code=None)
        assert "fluvial apply --rebuild middle" in failure.err
        assert any(path.name in failure.err for path in lost_files)
        assert views.differences("counted") == {}
