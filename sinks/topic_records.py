"""The records of a topic that are written together, and the way back from their errors to their partitions."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.transport.joined_batches import concatenate_records
from fluvial.sinks.waiting_batches import slices_by_key


class TopicRecords:
    """Records of one or more partitions.

    Attributes:
        parts: those of each partition.
        joined: all parts in a row. Its partition and offsets identify no record.
        slices: the row numbers in ``joined`` that are decoded together.
    """

    def __init__(self, parts: Sequence[RecordColumns]) -> None:
        self.parts = parts
        self.joined = parts[0]
        if len(parts) > 1:
            self.joined = concatenate_records(parts, sum(len(part.value.buffer) for part in parts))
        self.slices = slices_by_key(self.joined)

    def split_errors(self, errors: Sequence[RowError]) -> Iterator[tuple[RecordColumns, list[RowError]]]:
        """Yield each part with its share of the errors of ``joined``, in order and with its own row numbers."""
        errors = sorted(errors, key=lambda error: error.row)
        first = 0
        for part in self.parts:
            end = first + len(part)
            yield part, [replace(error, row=error.row - first) for error in errors if first <= error.row < end]
            first = end
