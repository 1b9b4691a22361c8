"""Decides whether a scan of a view costs less in its saved rows than in Cassandra.

Using the saved rows also means reading their tail from the view's result topic.
"""

from dataclasses import dataclass

# A row in Cassandra costs at least as much as this many entries in files, or records in the result topic.
ENTRIES_PER_ROW = 20
RECORDS_PER_ROW = 4


@dataclass(frozen=True, slots=True)
class ScanSize:
    """About how many rows a caller would otherwise read in Cassandra."""

    rows: float
    is_whole_view: bool = True

    def justifies_entries(self, count: int) -> bool:
        """Return whether reading ``count`` entries from files is cheaper than the scan in Cassandra."""
        return self.is_whole_view or count <= ENTRIES_PER_ROW * self.rows

    def justifies_records(self, count: int) -> bool:
        """Return whether reading ``count`` records of the result topic is cheaper than the scan in Cassandra."""
        return count <= RECORDS_PER_ROW * self.rows
