"""Decides whether restored rows can be cleared of the ids that `fluvial erase --keep-snapshots` has erased since.

A restore asks this of the rows that it could choose. Such an erasure leaves a record with its marks. These records form a "chain"
of "links", each with an erasure number and with "scopes" that say which tables and columns it has covered.

The recorded marks clear the rows themselves. The records between these rows and an erasure need no mark, because a rebuilt
table skips those on the list of erased records.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.snapshots.kept_erasures import ErasureChain
from fluvial.deployment.snapshots.model import Snapshot, group_by_table
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.tables.history import TableHistory


@dataclass(frozen=True, slots=True)
class ErasureHistory:
    """What is known about past erasures. It does no I/O.

    Its methods take partitions of one table, and the erasure number that these have had.

    Attributes:
        origin_logs: the own topic of each declared table, by its name.
        has_last_erasure_in_kafka: whether Kafka has been neither lost nor set back since the last erasure.
        numbers_in_kafka: the numbers of the links that Kafka has. Only an erasure writes them there, so these show that Kafka
            was not set back to before it.
    """

    chain: ErasureChain
    deployment: DeploymentRecord
    origin_logs: Mapping[str, Log]
    has_last_erasure_in_kafka: bool
    numbers_in_kafka: Collection[int]

    def find_obstacle(self, partitions: Sequence[ListedTable], number: int) -> str:
        """Return why the later erasures cannot be repeated from their records, if they cannot."""
        return next(filter(None, self._list_obstacles(partitions, number)), "")

    def find_snapshot_obstacle(self, snapshot: Snapshot) -> str:
        """Return why the later erasures cannot be repeated in the tables of a snapshot, if anything prevents that."""
        tables = group_by_table(snapshot.tables.values()).values()
        obstacles = (self.find_obstacle(partitions, snapshot.summary.erasure_number) for partitions in tables)
        return next(filter(None, obstacles), "")

    def has_missed(self, partitions: Sequence[ListedTable], number: int) -> bool:
        """Return whether a later erasure is known to have left the table out."""
        types = _collect_types(partitions)
        return any(scope.has_missed(partitions[0].name, types) for scope in self.chain.list_since(number))

    def list_marks(self, partitions: Sequence[ListedTable], number: int) -> list[ErasureMark]:
        """Return the marks that repeat the later erasures, if there is no obstacle."""
        types = _collect_types(partitions)
        return [mark for scope in self.chain.list_since(number) for mark in scope.list_marks(partitions[0].name, types)]

    def list_snapshot_marks(self, snapshot: Snapshot) -> dict[str, list[ErasureMark]]:
        """Return the marks of the erasures that have followed a snapshot, for each of its tables."""
        tables = group_by_table(snapshot.tables.values())
        return {name: self.list_marks(own, snapshot.summary.erasure_number) for name, own in tables.items()}

    def _list_obstacles(self, partitions: Sequence[ListedTable], number: int) -> Iterator[str]:
        if number < self.chain.first_number:
            yield "that erasure had no --keep-snapshots, or its record is lost or has expired"
        name = partitions[0].name
        for scope in self.chain.list_since(number):
            yield scope.find_obstacle(name, _collect_types(partitions))
        may_meet_ids = any(self._may_meet_unlisted_records(partition, number) for partition in partitions)
        if may_meet_ids and self.list_marks(partitions, number):
            yield f"Kafka was set back, and may have records of the ids in table {name} without knowing the erasure"

    def _may_meet_unlisted_records(self, partition: ListedTable, number: int) -> bool:
        """Return whether the topic may have erased records that Kafka no longer lists as erased. A lost topic has none."""
        topic_ids = {partition.topic_id, TableHistory.from_json(partition.component["history"]).origin_id} - {""}
        if self.origin_logs.get(partition.name, Log()).topic_id not in topic_ids:
            return False
        if not self.has_last_erasure_in_kafka:
            return True
        if all(link.number in self.numbers_in_kafka for link in self.chain.links if link.number > number):
            return False
        # A restore gives Kafka the last number again, but not the list of erased records.
        generation, _ = partition.progress
        return self.deployment.table_rebuild(partition.name).keeps_below > generation


def _collect_types(partitions: Sequence[ListedTable]) -> dict[str, str]:
    histories = [TableHistory.from_json(one.component["history"]) for one in partitions]
    return {name: sql_type for history in histories if history.periods for name, sql_type in history.types.items()}
