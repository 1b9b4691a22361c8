"""The table of the ledger, as ``fluvial ledger``, ``audit`` and ``status --all`` print it.

The ledger "adds up" if each record has exactly one outcome.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from fluvial.cli.console import columns
from fluvial.deployment.ledger.ledger_counts import LedgerCounts

_OUTCOMES = ("records", "marks", "aggregated", "duplicates", "dead_lettered")
_RARE_OUTCOMES = ("filtered", "skipped")


class LedgerRow(NamedTuple):
    """One line of the ledger, for a table or view (``name``) in a topic or partition.

    Attributes:
        counts: the records by outcome; None before the first checkpoint.
        further: additional columns that the calling command shows, by their headings.
    """

    name: str
    topic: str
    counts: LedgerCounts | None
    further: Mapping[str, int]
    adds_up: bool


def format_ledger(rows: Sequence[LedgerRow]) -> str:
    """Return a table in which the rows with the same name and topic are summed. Without rows, the text is empty."""
    if not rows:
        return ""
    sums: dict[tuple[str, str], Counter[str]] = {}
    for row in rows:
        total = sums.setdefault((row.name, row.topic), Counter())
        total.update({name: getattr(row.counts, name, 0) for name in (*_OUTCOMES, *_RARE_OUTCOMES)} | dict(row.further))
    # In a sum, the differences of two partitions could cancel each other.
    wrong = {(row.name, row.topic) for row in rows if not row.adds_up}
    shown = [
        *_OUTCOMES,
        *(name for name in _RARE_OUTCOMES if any(total[name] for total in sums.values())),
        *rows[0].further,
    ]
    cells = [
        [*key, *(f"{total[name]:,}" for name in shown), "NO" if key in wrong else "yes"] for key, total in sums.items()
    ]
    return columns(["NAME", "TOPIC", *(name.upper().replace("_", "-") for name in shown), "ADDS UP"], cells)
