"""Whether the saved rows of a view cost less than Cassandra."""

from dataclasses import dataclass

# A row in Cassandra costs at least as much as so many entries in files, or records in the result topic.
ENTRIES_PER_ROW = 20
RECORDS_PER_ROW = 4


@dataclass(frozen=True, slots=True)
class ScanSize:
    """About how many rows a caller would otherwise read in Cassandra."""

    rows: float
    is_whole_view: bool = True

    def justifies_entries(self, count: int) -> bool:
        """Return whether reading so many in files is cheaper."""
        return self.is_whole_view or count <= ENTRIES_PER_ROW * self.rows

    def justifies_records(self, count: int) -> bool:
        """Return whether reading so many in the result topic is cheaper."""
        return count <= RECORDS_PER_ROW * self.rows
