"""Reads the ledger from the newest checkpoints: what became of every record of every source partition.

The outcomes are aggregated, duplicate, filtered, dead-lettered, and a mark without a value. Manifests store their counts.
`fluvial status` shows them, and an audit compares them with the log and with the topics of dead letters.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.ledger.ledger_counts import LedgerCounts
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.reading import follow_checkpoints
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog


@dataclass(frozen=True, slots=True)
class LedgerLine(LedgerCounts):
    """The outcomes of one partition's records in one table or view, before offset ``covered``. The log ends at ``end``.

    A view that was added to an existing topic covers less than the others until it has caught up.
    """

    topic: str
    partition: int
    name: str
    covered: int
    end: int
    # 1 during a backlog: the rows of the covered records may not be published yet.
    holds_rows: int = 0
    # Of a view that holds rows: it has published all that follows from the records before this offset.
    published_before: int = 0
    # Of a view: the rows and groups that it leaves out because they exceed a limit.
    oversized: int = 0
    # The records of replaced tasks, whose counts this one has taken over in a resize. They are not in its log.
    moved: int = 0

    @property
    def adds_up(self) -> bool:
        """Whether every record has exactly one outcome."""
        return self.records == self.outcomes


def has_published(counts: Mapping[str, int], end: int) -> bool:
    """Return whether a table or view that has read up to offset ``end`` has also published the rows, by its ledger ``counts``."""
    return not counts.get("holds_rows") or counts.get("published_before", 0) >= end


def list_ledger_lines(manifests: Mapping[StateId, Manifest], ends: Mapping[PartitionId, int]) -> list[LedgerLine]:
    """Return the ledgers in some checkpoints, in the order of their partitions. ``ends`` are the end offsets of the log."""
    lines = []
    for place in sorted(manifests, key=lambda place: (place.topic, place.partition)):
        end = ends.get((place.topic, place.partition), 0)
        for name, counts in manifests[place].ledger.items():
            # The counts have their own ``covered`` if they are behind their checkpoint.
            values = {"covered": manifests[place].next_offset}
            values |= {field.name: counts[field.name] for field in fields(LedgerLine) if field.name in counts}
            # Older checkpoints can count late events, which were left out like filtered ones.
            values |= {"marks": counts["ticks"], "filtered": counts.get("filtered", 0) + counts.get("late", 0)}
            lines.append(LedgerLine(place.topic, place.partition, name, end=end, **values))
    return lines


def read_ledger(settings: Settings, catalog: Catalog) -> list[LedgerLine]:
    """Read the ledger of every table, view and partition that has a checkpoint. Blocking.

    Raises:
        ProvisioningError, TransportError, CheckpointError: Kafka does not answer, or a topic is missing.
    """
    topics = read_deployed_catalog(settings, catalog).plans(settings.worker.pipelines)
    manifests = follow_checkpoints(settings, topics).poll()
    # The ends are read after the checkpoints, so that no checkpoint covers more than the log has.
    partitions = [(place.topic, place.partition) for place in manifests]
    return list_ledger_lines(manifests, KafkaAdmin.connect(settings.kafka).end_offsets(partitions) if manifests else {})
