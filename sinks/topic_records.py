"""Joins the records that the sink writes together, from one or more Kafka partitions, and maps errors back to each partition."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.transport.joined_batches import concatenate_records
from fluvial.sinks.waiting_batches import slices_by_key


class TopicRecords:
    """Records of one or more partitions.

    Attributes:
        parts: the records of each partition.
        joined: all parts, concatenated. With several parts, its partition and offsets do not identify a record.
        slices: groups of row numbers in ``joined``. The sink decodes one group at a time, which limits its memory.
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
