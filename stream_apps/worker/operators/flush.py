"""Why dirty rows are flushed. A row is *dirty* while the state has a change that is not published yet."""

from dataclasses import dataclass
from enum import Enum, auto


class FlushReason(Enum):
    """What asks for the dirty rows, and so which of them are due."""

    #: At least once a second in a live worker: the rows that have been dirty for as long as their declaration allows.
    TIMER = auto()
    #: No further records are waiting: the rows that were left dirty because later records would have replaced them.
    END_OF_BACKLOG = auto()
    #: A bounded run ends: all rows.
    END_OF_RUN = auto()
    #: A repair has ended: the final rows that it was expected to replace, and has not.
    END_OF_REPAIR = auto()


@dataclass(frozen=True, slots=True)
class Flush:
    """A request to publish dirty rows. ``now`` is a monotonic time in seconds, which only `FlushReason.TIMER` needs."""

    reason: FlushReason
    now: float = 0.0
    #: If not, no measured time may decide what is due; see `Clients`.
    measures_costs: bool = True
    #: If not, views only continue the work that they have begun.
    starts_epochs: bool = True


@dataclass(frozen=True, slots=True)
class Destination:
    """A table or rollup that gets the rows of all dirty keys together: at once after a pause, and then once per interval."""

    name: str
    interval_seconds: float
