"""Requests to flush a view. A view is *dirty* while its state has a change that is not published yet.

A flush publishes no rows itself. It writes a mark into the log, and the rows follow when that is read.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto


class FlushReason(Enum):
    """What asks for the flush, and so which marks are due."""

    #: At least once a second in a live worker: those of the views that have rested since their last refresh.
    TIMER = auto()
    #: A bounded run ends: those of all dirty views.
    END_OF_RUN = auto()


@dataclass(frozen=True, slots=True)
class Flush:
    """A request for the marks that are due. ``now`` is a monotonic time in seconds, which only `FlushReason.TIMER` needs."""

    reason: FlushReason
    now: float = 0.0
    #: If not, no measured time may decide what is due; see `Clients`.
    measures_costs: bool = True
    #: If not, views only continue the work that they have begun.
    starts_epochs: bool = True
    #: By the name of each view with a lag: if its last epoch has one of these times, the timer begins no further one.
    recent_times: Mapping[str, range] = field(default_factory=dict)
