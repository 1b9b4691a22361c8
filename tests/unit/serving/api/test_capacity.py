"""No reader takes the capacity of another, and work ends when its client leaves."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from fluvial.base.query.cancellation import check_cancelled
from fluvial.base.web.keys import Grant
from fluvial.serving.api.app import api_app
from fluvial.serving.api.capacity import Capacity, count_scan_threads
from fluvial.serving.api.fair_queue import FairQueue
from fluvial.serving.api.problems import ApiError
from support.api import Client, FakeReader, api_client, asked, create_api, minute
from support.transport import eventually

GRANTS = {name: Grant(name, tables=("all-views",)) for name in ("analyst", "application")}
THREADS = 8


class EndlessReader(FakeReader):
    """Searches for a prefix and queries of the sensor ``slow`` go on until they are cancelled."""

    def __init__(self):
        super().__init__({"sensor_minute": [minute("s1", 0)]})
        self.running = set()
        self.ended = threading.Event()

    def series(self, table, prefix, *arguments):
        if prefix:
            self._read_endlessly()
        return super().series(table, prefix, *arguments)

    def pages(self, query, consistency):
        if query.keys[0][0] == "slow":
            self._read_endlessly()
        yield from super().pages(query, consistency)

    def _read_endlessly(self):
        self.running.add(threading.current_thread())
        try:
            while not self.ended.wait(0.005):
                check_cancelled()
        finally:
            self.running.remove(threading.current_thread())


@pytest.mark.parametrize(
    ("path", "parameters", "running"),
    [
        ("/v1/series", {"table": "sensor_minute", "prefix": "s"}, 3),
        ("/v1/query", asked("slow", format="csv"), 3),
        ("/v1/query", asked("slow"), 7),
    ],
)
async def test_endless_work_delays_no_other_key_and_ends_with_its_client(path, parameters, running):
    reader = EndlessReader()
    with ThreadPoolExecutor(THREADS + count_scan_threads(THREADS)) as pool, ExitStack() as stack:
        stack.callback(reader.ended.set)
        api = create_api(reader, pool=pool, grants=GRANTS.get)
        app = api_app(api)
        clients = [Client(app, path, parameters, {"Authorization": "Bearer analyst"}) for _ in range(20)]
        await eventually(lambda: len(reader.running) == running)
        async with api_client(app) as http, asyncio.timeout(60):
            http.headers["Authorization"] = "Bearer application"
            assert len((await http.get("/v1/query", params=asked())).json()["rows"]) == 1
            assert len((await http.get("/v1/series?table=sensor_minute")).json()["series"]) == 1
        for client in clients:
            client.take(10)
            await client.leave()
        await eventually(lambda: not reader.running)
        assert api.capacity.open_count == 0


def test_a_key_and_all_scans_leave_places_to_the_others():
    capacity = Capacity(None, THREADS, 256)

    def fill(stack, key, *, is_scan):
        before = capacity.open_count
        with suppress(ApiError):
            while True:
                stack.enter_context(capacity.open(key, is_scan=is_scan))
        return capacity.open_count - before

    with ExitStack() as stack:
        assert [fill(stack, key, is_scan=True) for key in "abc"] == [128, 64, 0]
        assert fill(stack, "c", is_scan=False) == 48
    with ExitStack() as stack:
        assert [fill(stack, key, is_scan=False) for key in "ab"] == [192, 48]
    with ExitStack() as stack:
        assert [fill(stack, None, is_scan=is_scan) for is_scan in (True, False)] == [192, 64]


async def test_keys_take_turns_however_many_requests_they_have():
    queue = FairQueue(1, None, None)
    served = []

    async def serve(key):
        async with queue.slot(key):
            served.append(key)
            await asyncio.sleep(0)

    tasks = [asyncio.create_task(serve(key)) for key in "aaaaabbcd"]
    await asyncio.sleep(0)
    tasks.pop().cancel()
    await asyncio.gather(*tasks)
    assert "".join(served) == "abcabaaa"
