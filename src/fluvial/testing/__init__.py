"""Lets users test their views without servers.

`run` computes the views in memory. `simulate` runs workers and sinks on simulated servers with faults, and checks the rows.

from fluvial.testing import run, simulate

ORDERS = [{"store": "Berlin", "event_time": "2026-03-02T09:04:11Z", "amount": 24.9}]

def test_revenue_per_hour():
    assert run(DECLARATION, ORDERS).rows[0]["sum"] == 24.9

def test_rows_are_correct_after_failures():
    simulate(DECLARATION, ORDERS, seed=7)
"""

from typing import TYPE_CHECKING, Any

from fluvial.testing.inputs import ExternalRecord, InvalidEvent
from fluvial.testing.memory import Result
from fluvial.testing.running import run
from fluvial.testing.timeline import At

if TYPE_CHECKING:
    from fluvial.testing.checks import simulate

__all__ = ["At", "ExternalRecord", "InvalidEvent", "Result", "run", "simulate"]


def __getattr__(name: str) -> Any:
    """Import `simulate` when it is used: the services that it runs take seconds to import."""
    if name != "simulate":
        raise AttributeError(f"module 'fluvial.testing' has no attribute {name!r}")
    from fluvial.testing.checks import simulate

    return simulate
