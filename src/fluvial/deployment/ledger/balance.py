"""The ledger: what became of every record of every source partition, as of the newest checkpoints.

An audit compares it with the log and with the topics of dead letters.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace

from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.ledger.ledger_counts import LedgerCounts
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import SHUFFLE_SUFFIX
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
    # The records of former tasks, whose counts it has taken over in a resize. They are not in its log.
    moved: int = 0

    @classmethod
    def from_checkpoint(
        cls, place: StateId, name: str, counts: Mapping[str, int], covered: int, end: int
    ) -> "LedgerLine":
        """Return the line of stored counts. These have their own ``covered`` if they are behind their checkpoint."""
        known = {field.name: counts[field.name] for field in fields(cls) if field.name in counts}
        # Older checkpoints can count late events, which were left out like filtered ones.
        renamed = {"marks": counts["ticks"], "filtered": counts.get("filtered", 0) + counts.get("late", 0)}
        return cls(place.topic, place.partition, name, end=end, **{"covered": covered, **known, **renamed})

    @property
    def adds_up(self) -> bool:
        """Whether every record has exactly one outcome."""
        return self.records == self.outcomes


def has_published(counts: Mapping[str, int], end: int) -> bool:
    """Return whether an operator that has read the records before an offset has published their rows, by its ledger."""
    return not counts.get("holds_rows") or counts.get("published_before", 0) >= end


def read_ledger(settings: Settings, catalog: Catalog, partitions: range = EVERY_PARTITION) -> list[LedgerLine]:
    """Read the ledger of every table, view and partition that has a checkpoint. Blocking.

    Raises:
        ProvisioningError, TransportError, CheckpointError: Kafka does not answer, or a topic is missing.
    """
    plans = read_deployed_catalog(settings, catalog).plans(settings.worker.pipelines)
    checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    sizes = partition_counts(settings.kafka, {*plans, checkpoints})
    places = [StateId(t, p, settings.worker.generation) for t in plans for p in range(sizes[t]) if p in partitions]
    ledgers = CheckpointStore(settings.kafka, checkpoints, sizes[checkpoints]).ledgers(places)
    # Read after the checkpoints, so that no checkpoint covers more than the log has.
    ends = {
        (p.topic, p.partition): p.end for p in GroupProgress(settings.kafka).positions(settings.worker.group, plans)
    }
    return [
        LedgerLine.from_checkpoint(place, name, counts, covered, ends[place.topic, place.partition])
        for place, (covered, ledger) in sorted(ledgers.items(), key=lambda item: (item[0].topic, item[0].partition))
        for name, counts in ledger.items()
    ]


@dataclass(frozen=True, slots=True)
class LogAccount:
    """The content of a partition's log: its begin and end offsets, and the number of records before ``covered``.

    ``seeded`` of them precede the first offset of a view that has begun with the stored table, or after other views.
    In a task topic, the contents of packs count. The ledger may have up to ``uncountable`` more, from deleted or former packs.
    """

    begin: int
    end: int
    covered: int
    present: int
    seeded: int = 0
    uncountable: int | None = None

    @property
    def gaps(self) -> int:
        """Offsets before ``covered`` that hold no record: transaction markers, aborted and compacted records."""
        return max(self.covered - self.begin, 0) - self.present if self.uncountable is None else 0


@dataclass(frozen=True, slots=True)
class DeadLetterCount:
    """The number of distinct records in a topic of dead letters.

    ``cut`` means that retention has deleted some of them, ``shared`` that some may belong to an older generation,
    because dead letters do not contain theirs.
    """

    topic: str
    records: int
    cut: bool
    shared: bool = False


@dataclass(frozen=True, slots=True)
class AuditedLine:
    """The ledger of one view for one partition, with the ``problems`` found. ``notes`` explain but are no problems.

    ``ledger`` is None if the partition has no checkpoint.
    """

    topic: str
    partition: int
    name: str
    ledger: LedgerLine | None
    log: LogAccount
    dead: DeadLetterCount
    problems: tuple[str, ...]
    notes: tuple[str, ...]

    @property
    def waiting(self) -> int:
        """The number of offsets that the ledger does not cover yet."""
        return max(self.log.end - max(self.log.covered, self.log.begin), 0)


def check_account(
    place: tuple[str, int, str], ledger: LedgerLine | None, log: LogAccount, dead: DeadLetterCount
) -> AuditedLine:
    """Check one ledger line and describe its problems."""
    if ledger is None:
        note = "nothing read yet" if log.end > log.begin else "empty"
        return AuditedLine(*place, None, log, dead, (), (note,))
    problems = [*_check_sums(ledger), *_check_log(ledger, log)]
    # A dead letter cannot be traced to its task without the pack.
    problems += _check_letters(
        replace(dead, cut=True) if log.uncountable or ledger.moved else dead, ledger.dead_lettered
    )
    notes = []
    if log.begin and log.covered >= log.begin:
        notes.append(f"the log now begins at offset {log.begin:,}: older records cannot be counted")
    if log.gaps > 0:
        notes.append(f"{log.gaps:,} offsets hold no record (transaction markers, compaction)")
    if log.seeded:
        origin = "after" if ledger.topic.endswith(SHUFFLE_SUFFIX) else "with the stored table, instead of"
        notes.append(f"{ledger.name} has begun {origin} {log.seeded:,} records of the log")
    if ledger.moved:
        notes.append("the counts include records from before a resize")
    if ledger.skipped:
        notes.append(f"{ledger.skipped:,} offsets were deleted before they were read, and skipped as configured")
    if dead.cut:
        notes.append(f"{dead.topic} has lost its oldest records to retention")
    return AuditedLine(*place, ledger, log, dead, tuple(problems), tuple(notes))


def _check_sums(ledger: LedgerLine) -> Iterable[str]:
    if ledger.records > ledger.outcomes:
        yield f"{ledger.records - ledger.outcomes:,} of {ledger.records:,} records read have no outcome"
    elif ledger.records < ledger.outcomes:
        yield f"{ledger.outcomes - ledger.records:,} more outcomes than the {ledger.records:,} records read"


def _check_log(ledger: LedgerLine, log: LogAccount) -> Iterable[str]:
    if log.covered > log.end:
        yield (
            f"the ledger covers offset {log.covered:,}, but the log ends at {log.end:,}. "
            "If the topic was recreated, run `fluvial plan`, then `fluvial apply`"
        )
        return
    if log.covered < log.begin:
        yield f"{log.begin - log.covered:,} offsets were deleted from the log before they were read"
    counted = ledger.records - ledger.moved + log.seeded
    uncountable = min(log.begin, log.covered) if log.uncountable is None else log.uncountable
    if counted < log.present:
        yield f"{log.present - counted:,} of the log's {log.present:,} records were not counted"
    elif counted > log.present + uncountable:
        more = counted - log.present - uncountable
        yield f"{more:,} more records were counted than the log has ({log.present:,})"


def _check_letters(kept: DeadLetterCount, counted: int) -> Iterable[str]:
    if kept.records > counted and not kept.shared:
        yield f"{kept.topic} contains {kept.records:,} dead letters, the ledger counts {counted:,}"
    elif kept.records < counted and not kept.cut:
        yield f"{counted - kept.records:,} of {counted:,} dead letters are not in {kept.topic}"
