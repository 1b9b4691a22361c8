"""The request by which a worker asks its views for the marks that are due, which is called a flush.

A flush publishes no rows itself. It writes a mark into the log, and the view refreshes and publishes its rows when the worker
reads that mark.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto


class FlushReason(Enum):
    """What asks for the flush, and so which marks are due."""

    #: At least once a second in a live worker: marks are due for views that have waited long enough since their last refresh.
    TIMER = auto()
    #: A run that stops at the end of the log is ending: marks are due for all dirty views.
    END_OF_RUN = auto()


@dataclass(frozen=True, slots=True)
class Flush:
    """A request for the marks that are due. ``now`` is a monotonic time in seconds, which only `FlushReason.TIMER` needs."""

    reason: FlushReason
    now: float = 0.0
    #: Whether measured times may decide what is due. Simulations turn this off, so that their runs can be repeated.
    measures_costs: bool = True
    #: Whether new epochs may begin. If not, views only continue the work that they have begun.
    starts_epochs: bool = True
    #: By the name of each view with a lag: if its last epoch has one of these times, the timer begins no further one.
    recent_times: Mapping[str, range] = field(default_factory=dict)
