"""The counts of the ledger, which accounts for every record that a table or view has read.

The ledger of one partition and the ledger of a whole topic both extend this class.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerCounts:
    """What became of some records in one table or view. The counts of partitions can be added.

    Each of the ``records`` must have exactly one outcome: it is a mark, was used (``aggregated``), repeated an earlier event,
    became a dead letter, or was left out by a filter.
    """

    records: int
    # Records without a value, such as those that refresh views or erase an id.
    marks: int
    aggregated: int
    duplicates: int
    dead_lettered: int
    # Offsets that were deleted from the log before they were read. They are not included in ``records``.
    skipped: int = 0
    filtered: int = 0

    @property
    def outcomes(self) -> int:
        """The sum of all outcomes."""
        return self.marks + self.aggregated + self.duplicates + self.dead_lettered + self.filtered
