"""The ledger: what became of every record of every source partition, as of the newest checkpoints.

An audit compares it with the log and with the topics of late events and dead letters.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.ledger.ledger_counts import LedgerCounts
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.declare.topics import JOIN_SUFFIX
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import SHUFFLE_SUFFIX
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog


@dataclass(frozen=True, slots=True)
class LedgerLine(LedgerCounts):
    """The outcomes of one partition's records in one pipeline, before offset ``covered``. The log ends at ``end``.

    A pipeline that was added to an existing topic covers less than the others until it has caught up.
    """

    topic: str
    partition: int
    pipeline: str
    covered: int
    end: int
    # Of pipelines that have got an identity later: the offset from which they recognise duplicates.
    identified_from: int = 0
    # The keys and time ranges that have to be recomputed now.
    repair_due: int = 0
    # 1 during a backlog: the early rows of the covered records may not be published yet.
    holds_rows: int = 0
    # Of a view that holds rows: it has published all that follows from the records before this offset.
    published_before: int = 0
    # The filtered events that had no key when they were read, because no version of a lookup gave them one.
    unmatched: int = 0
    # Of a join, before repairs: the right events that matched no left one, and the matches of left events after their first.
    unmatched_right: int = 0
    further_matches: int = 0
    # Of pipelines with a time per key: the offsets between which they forget idle keys; each is 0 until it is reached.
    forgets_from: int = 0
    forgets_until: int = 0
    # Of a view: the rows and groups that it leaves out because they exceed a limit.
    oversized: int = 0
    # The records of former tasks, whose counts it has taken over in a resize. They are not in its log.
    moved: int = 0

    @property
    def adds_up(self) -> bool:
        """Whether every record has exactly one outcome."""
        return self.records == self.outcomes

    @property
    def outcomes(self) -> int:
        """The sum of all outcomes."""
        return self.ticks + self.aggregated + self.duplicates + self.late + self.dead_lettered + self.filtered


def has_published(counts: Mapping[str, int], end: int) -> bool:
    """Return whether an operator that has read the records before an offset has published their rows, by its ledger."""
    return not counts.get("holds_rows") or counts.get("published_before", 0) >= end


def read_ledger(settings: Settings, catalog: Catalog, partitions: range = EVERY_PARTITION) -> list[LedgerLine]:
    """Read the ledger of every pipeline and partition that has a checkpoint. Blocking.

    Raises:
        ProvisioningError, TransportError, CheckpointError: Kafka does not answer, or a topic is missing.
    """
    plans = read_deployed_catalog(settings, catalog).plans(settings.worker.pipelines)
    checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    counts = partition_counts(settings.kafka, {*plans, checkpoints})
    places = [StateId(t, p, settings.worker.generation) for t in plans for p in range(counts[t]) if p in partitions]
    ledgers = CheckpointStore(settings.kafka, checkpoints, counts[checkpoints]).ledgers(places)
    # Read after the checkpoints, so that no checkpoint covers more than the log has.
    ends = {
        (p.topic, p.partition): p.end for p in GroupProgress(settings.kafka).positions(settings.worker.group, plans)
    }
    return [
        LedgerLine(
            place.topic,
            place.partition,
            pipeline,
            end=ends[place.topic, place.partition],
            **{"covered": covered, **counted},
        )
        for place, (covered, ledger) in sorted(ledgers.items(), key=lambda item: (item[0].topic, item[0].partition))
        for pipeline, counted in ledger.items()
    ]


def describe_joins(lines: Iterable[LedgerLine]) -> Iterable[str]:
    """Yield a sentence for each kind of event that a join has left out of its rows, or out of these counts."""
    joins: dict[str, list[LedgerLine]] = {}
    for line in lines:
        if line.topic.endswith(f"fluvial.{line.pipeline}{JOIN_SUFFIX}"):
            joins.setdefault(line.pipeline, []).append(line)
    for pipeline, partitions in joins.items():
        if any(line.unmatched_right for line in partitions):
            yield (
                f"{pipeline}: unmatched right events are in no row. If they are just outside the interval, "
                "widen it with before= or within=."
            )
        if any(line.further_matches for line in partitions):
            yield f"{pipeline}: further matches are left out of the right_ fields, which have only the first match."
        if any(line.late for line in partitions):
            yield f"{pipeline}: the counts of unmatched right events and further matches ignore repairs of late events."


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
class SideTopicCount:
    """The number of distinct records in a topic of late events or dead letters.

    ``cut`` means that retention has deleted some of them, ``shared`` that some may belong to an older generation,
    because dead letters do not contain theirs.
    """

    topic: str
    records: int
    cut: bool
    shared: bool = False


@dataclass(frozen=True, slots=True)
class AuditedLine:
    """The ledger of one pipeline for one partition, with the ``problems`` found. ``notes`` explain but are no problems.

    ``ledger`` is None if the partition has no checkpoint.
    """

    topic: str
    partition: int
    pipeline: str
    ledger: LedgerLine | None
    log: LogAccount
    late: SideTopicCount
    dead: SideTopicCount
    problems: tuple[str, ...]
    notes: tuple[str, ...]

    @property
    def waiting(self) -> int:
        """The number of offsets that the ledger does not cover yet."""
        return max(self.log.end - max(self.log.covered, self.log.begin), 0)


def check_account(
    place: tuple[str, int, str], ledger: LedgerLine | None, log: LogAccount, late: SideTopicCount, dead: SideTopicCount
) -> AuditedLine:
    """Check one ledger line and describe its problems."""
    if ledger is None:
        note = "nothing read yet" if log.end > log.begin else "empty"
        return AuditedLine(*place, None, log, late, dead, (), (note,))
    problems = [*_check_sums(ledger), *_check_log(ledger, log)]
    problems += _check_side_topic(late, ledger.late, "late events")
    # A dead letter cannot be traced to its task without the pack.
    problems += _check_side_topic(
        replace(dead, cut=True) if log.uncountable or ledger.moved else dead, ledger.dead_lettered, "dead letters"
    )
    notes = []
    if log.begin and log.covered >= log.begin:
        notes.append(f"the log now begins at offset {log.begin:,}: older records cannot be counted")
    if log.gaps > 0:
        notes.append(f"{log.gaps:,} offsets hold no record (transaction markers, compaction)")
    if log.seeded:
        origin = "after" if ledger.topic.endswith(SHUFFLE_SUFFIX) else "with the stored table, instead of"
        notes.append(f"{ledger.pipeline} has begun {origin} {log.seeded:,} records of the log")
    if ledger.moved:
        notes.append("the counts include records from before a resize")
    if ledger.skipped:
        notes.append(f"{ledger.skipped:,} offsets were deleted before they were read, and skipped as configured")
    notes.extend(f"{kept.topic} has lost its oldest records to retention" for kept in (late, dead) if kept.cut)
    return AuditedLine(*place, ledger, log, late, dead, tuple(problems), tuple(notes))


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


def _check_side_topic(kept: SideTopicCount, counted: int, what: str) -> Iterable[str]:
    if kept.records > counted and not kept.shared:
        yield f"{kept.topic} contains {kept.records:,} {what}, the ledger counts {counted:,}"
    elif kept.records < counted and not kept.cut:
        yield f"{counted - kept.records:,} of {counted:,} {what} are not in {kept.topic}"


def compare_with_oracle(ledger: LedgerLine, recomputed: Mapping[str, int]) -> list[str]:
    """Compare a ledger with the recomputed one; return the differences."""
    return [
        f"{name.replace('_', '-')}: the ledger has {getattr(ledger, name):,}, the recomputation {value:,}"
        for name, value in recomputed.items()
        if getattr(ledger, name) != value
    ]
