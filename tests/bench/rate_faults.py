"""The social feed at its highest rate while processes are killed, and then at twice that rate."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from application import Application
from application_live import Traffic
from application_rate import FIRST_RATE, open_feed
from bench import Bench, Result

SECONDS_BETWEEN_KILLS = 15
TRAFFIC_WITH_KILLS_SECONDS = 90
CATCH_UP_SECONDS = 900


def measure_faults(bench: Bench) -> Result:
    """Report the memory under overload and the times to catch up. All rows must equal SQL at the end."""
    rate = bench.sizes.first_rate or FIRST_RATE
    seconds = bench.sizes.rate_seconds
    with open_feed(bench) as application, ExitStack() as services:
        application.catch_up()
        service = services.enter_context(application.deployment.start("run"))
        figures = {}

        def kill_each() -> None:
            nonlocal service
            time.sleep(SECONDS_BETWEEN_KILLS)
            service.child.kill()
            service = services.enter_context(application.deployment.start("run"))
            for server in ("cassandra-1", "kafka-1"):
                time.sleep(SECONDS_BETWEEN_KILLS)
                bench.cluster_of(server).kill(server)
                bench.cluster_of(server).start_server(server)

        def note_memory() -> None:
            for third in (1, 2, 3):
                time.sleep(seconds / 3)
                figures[f"peak MB after {third}/3 of the overload"] = service.peak_mb()

        with_kills = Traffic(rate, TRAFFIC_WITH_KILLS_SECONDS)
        figures["seconds to catch up after the kills"] = _send_and_catch_up(application, with_kills, kill_each)
        service.require_running()
        overload = Traffic(2 * rate, seconds)
        figures["seconds to catch up after the overload"] = _send_and_catch_up(application, overload, note_memory)
        note = f"all {asyncio.run(application.check()):,} rows equal SQL"
        return Result("", 2 * rate * seconds, seconds, service.cpu_seconds(), service.peak_mb(), note, figures=figures)


def _send_and_catch_up(application: Application, traffic: Traffic, meanwhile: Callable[[], None]) -> float:
    """Return the seconds from the end of the traffic until a reader's wait for all views has ended."""
    live_traffic = application.prepare_traffic(traffic)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(meanwhile)
        asyncio.run(live_traffic.send())
        running.result()
    counts = ", ".join(f"(SELECT count(*) FROM (FROM {view.name} LIMIT 1))" for view in application.catalog.views)
    return application.deployment.run("sql", f"SELECT {counts}", "--wait", "--timeout", str(CATCH_UP_SECONDS)).seconds
