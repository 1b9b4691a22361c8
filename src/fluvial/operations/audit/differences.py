"""How a row of a pipeline's table can compare with the recomputed one."""

from dataclasses import dataclass
from typing import Any, Literal

Kind = Literal["cell", "write timestamp", "expiry", "missing", "not expected", "stale", "split"]
Outcome = Literal[
    "equal", "different", "missing", "not expected", "not settled", "preview of a session", "replayed",
    "of an older generation", "older than the log", "expired", "dead-lettered by the sink", "erased", "repaired",
    "deleted by a repair", "preview of a rollup", "awaiting a repair",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class RowDifference:
    """One difference, in a cell (``column``) or in a whole row."""

    table: str
    key: tuple[tuple[str, Any], ...]
    window_start: int
    kind: Kind
    column: str | None
    found: Any
    wanted: Any
