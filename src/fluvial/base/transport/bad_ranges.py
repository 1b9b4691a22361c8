"""The description of a bad range, and the error that reports one.

Workers, sinks and copiers raise `BadRangeError` when the limit on dead letters is exceeded. A user "passes" the range with
`fluvial dead-letters discard --bad-range`, which lifts the limit for it.
"""

from dataclasses import dataclass
from typing import NamedTuple

from fluvial.errors import DeadLetterLimitError


class RecordPlace(NamedTuple):
    """The partition and offset at which a producer has written a record, and the record's timestamp in epoch ms."""

    partition: int
    offset: int
    timestamp: int


@dataclass(frozen=True, slots=True)
class BadRange:
    """The part of a bad range that a service has read.

    Attributes:
        topic: the name that dead letters have as their origin. It is the table's own topic, even if the records were read from a
            task topic, and ``TOPIC.source`` for an external topic.
        first: the first record with the most frequent error. The pause lasts for as long as this one is bad.
        last: the last bad record that was read. Further ones may follow.
        excess: says which limit is exceeded.
        error: the type and the message of the error of ``first``.
        read_offset: the offset at which the service reads ``first``. In a task topic, that is the offset of the pack (the record
            that bundles many records of the table) that contains it.
        limits: the limits that were in force, on the share of bad records and on consecutive bad records. A service with other
            limits judges the range again.
    """

    topic: str
    first: RecordPlace
    last: RecordPlace
    excess: str
    error: str
    read_offset: int
    limits: tuple[float, int]

    @property
    def problem(self) -> str:
        """Names the records and their error."""
        first, last = (f"{self.topic}[{place.partition}]@{place.offset}" for place in (self.first, self.last))
        return f"{self.excess}, from {first} to at least {last}; the first fails with {self.error}"

    @property
    def remedy(self) -> str:
        """Names the next steps."""
        return (
            "correct the cause, such as a missing schema or the declaration; or keep the good records, and turn the "
            f"bad ones into dead letters: `fluvial dead-letters discard {self.topic} --bad-range`"
        )


class BadRangeError(DeadLetterLimitError):
    """A batch belongs to a bad range. Nothing of it was processed or counted."""

    def __init__(self, bad_range: BadRange) -> None:
        super().__init__(f"{bad_range.topic} is paused: {bad_range.problem}", hint=bad_range.remedy)
        self.bad_range = bad_range
