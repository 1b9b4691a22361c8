"""Stores and reads the bad ranges that an operator has passed: their invalid records become dead letters, however many they are.

`fluvial dead-letters discard --bad-range` passes a range, which ends the pause of its partition. Passed ranges are stored in the
topic that lists erased records ("the list"), because that is the only control topic that workers, sinks and copiers may all read.
They have no topic id, so readers of erased records ignore them.
"""

import logging
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from threading import Lock

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.bad_ranges import BadRange
from fluvial.base.transport.erased import ERASED_TOPIC, erased_list
from fluvial.base.transport.offsets import PartitionId
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

_ENTRY = "passed_range"


@dataclass(frozen=True, slots=True)
class PassedRange:
    """The records that a topic had when the operator passed it. ``topic`` is the name that dead letters have as their origin.

    Attributes:
        end_offsets: the end of each partition at that moment.
        newest_ms: no record had a later timestamp. That tells these records from those of a later topic of the same name, and
            unlike a topic id, it also works for records from an archive.
        reason: the operator's explanation.
    """

    topic: str
    end_offsets: Sequence[int]
    newest_ms: int
    reason: str = ""

    def contains(self, partitions: I64, offsets: I64, timestamps: I64) -> Mask:
        """Return which of some records of the topic are in the range."""
        ends = np.array([*self.end_offsets, 0], np.int64)[np.minimum(partitions, len(self.end_offsets))]
        return (offsets < ends) & (timestamps <= self.newest_ms)


class PassedRanges:
    """One process's copy of the passed ranges. It is empty until `refresh`, and always without ``kafka``. Thread-safe."""

    def __init__(self, kafka: KafkaSettings | None = None) -> None:
        self._kafka = kafka
        self._refreshing = Lock()
        self._list_ends: Mapping[PartitionId, int] = {}
        self.ranges: Sequence[PassedRange] = ()

    def find_passed(self, topic: str, partitions: I64, offsets: I64, timestamps: I64) -> Mask:
        """Return which records of a topic are passed."""
        is_passed = np.zeros(len(offsets), np.bool_)
        for passed in self.ranges:
            if passed.topic == topic:
                is_passed |= passed.contains(partitions, offsets, timestamps)
        return is_passed

    def covers(self, bad_range: BadRange) -> bool:
        """Return whether a bad range is passed."""
        return bool(self.find_passed(bad_range.topic, *(np.array([number]) for number in bad_range.first))[0])

    def refresh(self) -> None:
        """Read the list if it has grown. Blocking. A failure is only logged, because a pause can wait for the next call."""
        if self._kafka is None:
            return
        with self._refreshing:
            try:
                self._read_if_grown(self._kafka)
            except TransportError as error:
                log.warning("cannot read which bad ranges are passed: %s", error)

    def _read_if_grown(self, kafka: KafkaSettings) -> None:
        admin = KafkaAdmin.connect(kafka)
        ends = admin.end_offsets(partitions_of(admin.find_partition_counts([kafka.topic(ERASED_TOPIC)])))
        if ends != self._list_ends and any(ends.values()):
            entries = (entry for _, entry in erased_list(kafka).read_all())
            self.ranges = [PassedRange(**entry[_ENTRY]) for entry in entries if _ENTRY in entry]
        self._list_ends = ends


NOTHING_PASSED = PassedRanges()


def store_passed_ranges(kafka: KafkaSettings, ranges: Sequence[PassedRange]) -> None:
    """Add passed ranges to the list. Blocking.

    Raises:
        TransportError: Kafka does not accept them.
    """
    entries = {
        f"{passed.topic}|passed|{secrets.token_hex(8)}": {
            "topic": passed.topic,
            "topic_id": None,
            _ENTRY: asdict(passed),
        }
        for passed in ranges
    }
    erased_list(kafka).write(entries)
