"""How much of a partition a worker fetches at a time.

Each batch has a fixed cost, and takes memory for its decoded records. Narrow records take about twenty times their fetched size.
Wide records that hardly compress take far less, so a partition with such records may exceed `FETCH_BYTES` and fill a whole
response. The worker asks `can_fetch_more` for each batch of a table.
"""

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.fetch import FetchedBatch

FETCH_BYTES = 2 << 20
# About what the arrays of a batch take for each record.
ARRAY_BYTES_PER_RECORD = 200
# Wide records take at most so many times their fetched size.
MAX_WIDE_EXPANSION = 8
# The consumer buffers a fetch for each partition, so topics with more partitions than this keep the usual size.
MAX_WIDE_PARTITIONS = 8


def can_fetch_more(batch: FetchedBatch, records: RecordColumns, partitions: int) -> bool:
    """Return whether a partition should get larger fetches: its batch is part of a backlog, and its records are wide.

    ``records`` are the parsed records of ``batch``, and ``partitions`` is the number of partitions of its topic.
    """
    decoded_bytes = len(records.value.buffer) + ARRAY_BYTES_PER_RECORD * len(records)
    # Live batches compress worse than those of the next burst would.
    is_backlog = records.next_offset < batch.log_end
    is_wide = decoded_bytes <= MAX_WIDE_EXPANSION * batch.size_bytes
    return is_backlog and is_wide and partitions <= MAX_WIDE_PARTITIONS
