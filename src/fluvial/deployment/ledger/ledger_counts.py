"""The counts that the ledgers of a partition and of a whole topic have in common."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerCounts:
    """What became of some records in one pipeline. The counts of partitions can be added."""

    records: int
    ticks: int
    aggregated: int
    duplicates: int
    late: int
    dead_lettered: int
    # Offsets that were deleted from the log before they were read. They are not included in ``records``.
    skipped: int = 0
    # Of pipelines with a filter.
    filtered: int = 0
    # Late events and corrections of upstream rows: those that are in their rows now, will be, and cannot be.
    repaired: int = 0
    repair_pending: int = 0
    unrepairable: int = 0
