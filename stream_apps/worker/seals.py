"""Finds seals in fetched records. A *seal* is a mark at which the workers of one group stop reading a partition for a resize.

`fluvial apply` writes the seals, and then takes over the state of the partitions. No worker processes a batch that has a seal, so
it also fences workers that have lost their partitions without noticing. Checkpoints and commits stay before the seal. Therefore a
resize is undone by lifting its seals: the record of the deployment names the number up to which workers ignore them.
"""

from typing import NamedTuple

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import null_value_longs
from fluvial.errors import CheckpointError

# Followed by the name of the worker group. The value is the number of the seal, which grows with each attempt.
SEAL_HEADER = "fluvial-seal."
# In the checkpoint of a partition with tables or views: the seal at which it has stopped, or 0. Workers that know no seals omit
# it.
SEAL = "seal"


class Seal(NamedTuple):
    """A seal in a partition."""

    number: int
    offset: int


class SealedError(CheckpointError):
    """A batch has a seal. Nothing of it was processed."""

    def __init__(self, records: RecordColumns, seal: Seal) -> None:
        super().__init__(
            f"{records.topic}[{records.partition}] waits for a resize",
            hint="if `fluvial apply` was interrupted, run it again",
        )
        self.seal = seal


def find_seal(records: RecordColumns, group: str, lifted_seal: int) -> Seal | None:
    """Return the first seal of a worker group whose number is above ``lifted_seal``; None if the records have none."""
    numbers = null_value_longs(records, SEAL_HEADER + group)
    [rows] = (numbers.valid & (numbers.values > lifted_seal)).nonzero()
    return Seal(int(numbers.values[rows[0]]), int(records.offset[rows[0]])) if len(rows) else None
