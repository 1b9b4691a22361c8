"""Which stored rows of a node can go."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Cutoff:
    """The rows of a store that can go: those whose ``column`` is before ``time``.

    ``kept_rows`` moves that time back in each scope: by each of these numbers of rows in turn, with their ties.
    ``kept_gap`` moves it back to the start of the session with that gap which reaches it.
    """

    column: str
    time: int
    kept_rows: tuple[int, ...] = ()
    kept_gap: int = 0


@dataclass(frozen=True, slots=True)
class NodeCutoffs:
    """The cutoffs for the inputs and the output of a node, as far as it stores these. None: all rows stay.

    ``frozen`` has all cutoffs of a join whose expired events keep their matches. Each applies to every store with its column.
    """

    inputs: tuple[Cutoff | None, ...]
    output: Cutoff | None = None
    frozen: tuple[Cutoff, ...] = ()
