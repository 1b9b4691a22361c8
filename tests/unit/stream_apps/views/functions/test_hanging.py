"""The error of a stalled worker names the function that does not return."""

import threading
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import MagicMock

import pyarrow as pa

from fluvial.base.diagnostics.running_code import track_call
from fluvial.base.transport import lag
from fluvial.cli import forced_exit
from fluvial.stream_apps.plan.views import function_registry


def test_stall_names_the_function_and_logs_its_line(monkeypatch):
    has_begun = threading.Event()
    may_return = threading.Event()
    app = MagicMock()

    def hang(*_):
        has_begun.set()
        may_return.wait()

    def explain(stall_seconds):
        return lag.explain([], {}, MagicMock(), app, stall_seconds).message

    monkeypatch.setattr(function_registry, "_functions", {"stored": SimpleNamespace(name="taxed")})
    monkeypatch.setattr(function_registry, "call_function", hang)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function_registry._call_in_statement, "stored", [], pa.int64())
        try:
            assert has_begun.wait(60)
            assert "function taxed has not returned" in explain(0)
            assert "in hang" in str(app.log.error.call_args)
            assert "taxed" not in explain(3_600)
        finally:
            may_return.set()
    assert "taxed" not in explain(0)


def test_command_exits_with_the_error_although_the_function_still_runs(monkeypatch, capsys):
    exit_codes = SimpleQueue()
    monkeypatch.setattr(forced_exit, "GRACE_SECONDS", 0)
    monkeypatch.setattr(forced_exit, "os", SimpleNamespace(_exit=exit_codes.put))
    monkeypatch.setattr(lag, "hanging_call_listeners", [forced_exit.schedule_exit])
    with track_call("taxed"):
        lag.build_stall_error("no progress", 0, "start it again")
        assert exit_codes.get(timeout=60) == 1
    assert "Error: no progress: function taxed has not returned" in capsys.readouterr().err
