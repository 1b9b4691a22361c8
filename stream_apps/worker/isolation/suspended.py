"""The placeholder for a view that is slow, behind or failing, and the record of a view's failure.

While a lane continues such a view, the stage of its partition keeps a `SuspendedOperator` in its place. Checkpoints, commits and
metrics read this snapshot, so they never wait for the view. A view that has failed also has a `Pause`, which delays its retries.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from fluvial.base.diagnostics.metrics import MetricSpec
from fluvial.errors import FluvialError, LostStateError, UnknownFormatError
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.worker.left_out import PAUSED, Components
from fluvial.stream_apps.worker.operators.protocol import Flow, Operator
from fluvial.stream_apps.worker.shared_state import attach_sources

FIRST_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 300.0


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a view has failed. It counts as paused until a retry has reached ``end_offset``."""

    reason: str
    end_offset: int
    retry_seconds: float

    @classmethod
    def after(cls, error: Exception, end_offset: int, earlier: "Pause | None") -> Self:
        """Return the pause that follows an error. Its delay is twice that of an ``earlier`` pause, up to a limit."""
        seconds = FIRST_RETRY_SECONDS if earlier is None else min(2 * earlier.retry_seconds, MAX_RETRY_SECONDS)
        if isinstance(error, MemoryError):
            return cls("the worker is out of memory; give it more, or lower worker.view_memory_mb", end_offset, seconds)
        return cls(str(error), end_offset, seconds)


def can_pause(error: Exception) -> bool:
    """Return whether an error in a view leaves the rest of the worker, and the view's last snapshot, intact."""
    if isinstance(error, UnknownFormatError):  # a worker of the newer release must take over
        return False
    if isinstance(error, LostStateError):
        return error.owner is not None
    return isinstance(error, FluvialError | MemoryError)


class SuspendedOperator(Operator):
    """A snapshot of an operator. It processes nothing, and reports the state, counts and metrics that the operator had."""

    def __init__(self, operator: Operator, components: Components) -> None:
        """``components`` has the state of the operator, and that of the table whose state it shares, if any."""
        self.name = operator.name
        self.digest = operator.digest
        self.reports_lag = operator.reports_lag
        self.dirty_since_ms = operator.dirty_since_ms
        self.erasures = operator.erasures
        self.has_temporary_files = operator.has_temporary_files
        self.progress = getattr(operator, "progress", None)
        self._components: Components = {
            name: dict(components[name]) for name in (operator.name, operator.shares) if name
        }
        self._sends_for = operator.sends_for
        self._ledger = operator.ledger()
        self._gauges = operator.gauges()

    def process(self, flow: Flow) -> None:
        raise TypeError(f"{self.name} is suspended")

    @property
    def _component(self) -> Mapping[str, Any]:
        # The shared state is attached only on demand: most snapshots are never needed, and a table has many files.
        if len(self._components) > 1:
            self._components = {self.name: attach_sources(self._components)[self.name]}
        return self._components[self.name]

    def state(self) -> State:
        return dict(self._component["arrays"])

    def summarize(self) -> dict[str, Any]:
        return {name: value for name, value in self._component.items() if name not in ("arrays", PAUSED)}

    @property
    def sends_for(self) -> list[tuple[str, int]]:
        return self._sends_for

    def ledger(self) -> dict[str, int] | None:
        return self._ledger

    def gauges(self) -> Mapping[MetricSpec, float]:
        return self._gauges
