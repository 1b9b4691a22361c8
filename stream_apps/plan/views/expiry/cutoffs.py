"""Cutoffs, which say which stored rows of a node may be dropped after events have expired.

`frontiers` derives them from the plan and the tables' horizons, and workers apply them. Times are in epoch microseconds.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Cutoff:
    """Says that the rows of a store may be dropped if their ``column`` is before ``time``.

    Attributes:
        kept_rows: numbers of earlier rows that stay in each scope, because window functions read them as neighbours. The time
            moves back by each of these numbers in turn, and rows with equal times stay together.
        kept_gap: if not 0, the gap of sessions. The time moves back to the start of the session that reaches it.
    """

    column: str
    time: int
    kept_rows: tuple[int, ...] = ()
    kept_gap: int = 0


@dataclass(frozen=True, slots=True)
class NodeCutoffs:
    """The cutoffs for the stores of one node. None means that all rows of a store stay.

    Attributes:
        inputs: one for each input, which applies if the node stores that input.
        output: applies if the node stores its output.
        frozen: all cutoffs of a join whose expired events keep their matches. Each applies to every store with its column.
    """

    inputs: tuple[Cutoff | None, ...]
    output: Cutoff | None = None
    frozen: tuple[Cutoff, ...] = ()
