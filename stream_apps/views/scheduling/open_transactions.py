"""Follows the transactions that producers keep open in the topics of tables. Nothing here performs I/O.

Kafka hides all records behind the first one of an open transaction, marks too. A mark that is written only when the committed
events have been read is therefore hidden by the next transaction, and the events would appear one commit late. So workers write
marks in advance, while a transaction is open. These become readable together with its events.
"""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.base.transport.offsets import PartitionId

log = logging.getLogger(__name__)

# Marks in advance are this far apart, or by this share of the transaction's age if that is more. So one that hangs costs few.
MIN_MARK_SECONDS = 0.8
MARK_SHARE = 0.02
WARNING_SECONDS = 30.0
REPEAT_WARNING_SECONDS = 600.0


@dataclass(frozen=True, slots=True)
class _Transaction:
    first_offset: int
    seen_at: float


class OpenTransactions:
    """The oldest open transaction of each partition. Times are monotonic."""

    def __init__(self) -> None:
        self._transactions: dict[PartitionId, _Transaction] = {}
        self._marked_at: dict[str, float] = {}
        self._warned_at: dict[str, float] = {}

    def update(self, first_offsets: Mapping[PartitionId, int], now: float) -> None:
        """Take the first offsets of the transactions that are open now, and warn of those that have been open for long."""
        transactions = {}
        for place, first_offset in first_offsets.items():
            known = self._transactions.get(place)
            is_same = known is not None and known.first_offset == first_offset
            transactions[place] = known if known and is_same else _Transaction(first_offset, now)
            self._warn_if_old(place, transactions[place], now)
        self._transactions = transactions

    def take_due_topics(self, now: float) -> set[str]:
        """Return the topics that need marks in advance now. A transaction that only one `update` has seen needs none."""
        ages: dict[str, float] = {}
        for (topic, _), transaction in self._transactions.items():
            ages[topic] = min(now - transaction.seen_at, ages.get(topic, math.inf))
        lasting_topics = {topic for (topic, _), one in self._transactions.items() if now > one.seen_at}
        due_topics = {
            topic
            for topic in lasting_topics
            if now - self._marked_at.get(topic, -math.inf) >= max(MIN_MARK_SECONDS, MARK_SHARE * ages[topic])
        }
        self._marked_at |= dict.fromkeys(due_topics, now)
        return due_topics

    def _warn_if_old(self, place: PartitionId, transaction: _Transaction, now: float) -> None:
        topic, partition = place
        age = now - transaction.seen_at
        if age >= WARNING_SECONDS and now - self._warned_at.get(topic, -math.inf) >= REPEAT_WARNING_SECONDS:
            self._warned_at[topic] = now
            log.warning(
                "a producer has had a transaction open for %.0f s at %s[%d]@%d, and the views of that table wait for its end; "
                "see docs/reference/records.md#transactions",
                age,
                topic,
                partition,
                transaction.first_offset,
            )
