"""What counts for the time of a view: its own work and waits, but neither a cold cache nor a busy machine."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

import pyarrow as pa
import pytest

import fluvial
from fluvial.base.diagnostics import function_waits
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.plan.views.function_registry import register_function
from fluvial.stream_apps.views.storage import cache
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.file_waits import fetch_file
from fluvial.stream_apps.worker.isolation.stopwatch import StatementInterruptedError, Stopwatch, interruptible


@fluvial.function
def ask_server(question: int) -> int:
    return question


@pytest.fixture
def clock():
    return mock.Mock(return_value=0.0)


@pytest.fixture
def stopwatch(clock):
    return Stopwatch(replace(DEFAULT_CLIENTS, view_clock=clock, create_thread_clock=lambda: clock, clock=clock))


def test_filling_the_cache_is_left_out_of_a_lap(stopwatch, clock, tmp_path, monkeypatch):
    def take_long(*_):
        clock.return_value += 60
        stopwatch.interrupt_after(2)
        return mock.DEFAULT

    disk_cache = cache.DiskCache(tmp_path, 1 << 20)
    entry = cache.CacheEntry()
    disk_cache.compress(entry, serialize_rows(pa.table({"n": [1]})))
    monkeypatch.setattr(cache, "decompress_rows", mock.Mock(wraps=cache.decompress_rows, side_effect=take_long))
    with stopwatch.measuring("view"), interruptible(mock.Mock()):
        clock.return_value += 0.5
        fetch_file(mock.Mock(fetch=take_long))
        disk_cache.read_decoded(entry)
        clock.return_value += 0.5
        stopwatch.interrupt_after(2)
    assert clock() == 121
    assert stopwatch.long_laps == [("view", 1.0)]


@pytest.mark.skipif(not hasattr(time, "pthread_getcpuclockid"), reason="only the process has a CPU clock")
def test_only_the_work_of_its_own_thread_interrupts_a_view():
    def compute():
        end = time.thread_time() + 0.1
        while time.thread_time() < end:
            pass

    stopwatch = Stopwatch(DEFAULT_CLIENTS)
    interrupt = mock.Mock()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        with stopwatch.measuring("view"):
            stopwatch.set_interrupt(interrupt)
            started = time.thread_time()
            pool.submit(compute).result()
            stopwatch.interrupt_after(time.thread_time() - started + 0.09)
            interrupt.assert_not_called()
            compute()
            pool.submit(stopwatch.interrupt_after, 0.09).result()
    interrupt.assert_called_once()


@pytest.fixture
def call_function(tmp_path, monkeypatch):
    """Return a function that runs a statement whose Python function takes three seconds."""

    def call(cpu_seconds, queue_seconds):
        clocks = mock.Mock()
        clocks.monotonic.side_effect = [0, 3]
        clocks.thread_time.side_effect = [0, cpu_seconds]
        monkeypatch.setattr(function_waits, "time", clocks)
        monkeypatch.setattr(function_waits, "read_run_queue_seconds", mock.Mock(side_effect=[0, queue_seconds]))
        workspace.run(f"SELECT {ask_server.stored_name}(n) FROM __input0", [pa.table({"n": [1]})], {"n": "BIGINT"})

    register_function(ask_server)
    workspace = Workspace(tmp_path, 256 << 20, 1 << 20)
    return call


def test_a_function_that_waits_is_slow(stopwatch, call_function):
    with stopwatch.measuring("view"):
        call_function(cpu_seconds=0, queue_seconds=0)
        stopwatch.interrupt_after(2)
        with pytest.raises(StatementInterruptedError):
            stopwatch.set_interrupt(None)
    assert stopwatch.long_laps == [("view", 3)]


def test_a_function_that_only_waits_for_its_turn_is_not_slow(stopwatch, call_function):
    with stopwatch.measuring("view"):
        call_function(cpu_seconds=0.15, queue_seconds=2.5)
    assert not stopwatch.long_laps
