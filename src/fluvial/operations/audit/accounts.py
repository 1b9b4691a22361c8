"""Decides whether the ledger of one view and partition agrees with the log and the dead letters. No server is contacted.

`fluvial audit` counts the records and dead letters in Kafka, and this module compares the numbers. A "ledger line" has a worker's
counts for one view and partition: the records read, and their outcomes, up to the offset that it "covers".
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.stream_apps.plan.views.shuffle_schemas import SHUFFLE_SUFFIX


@dataclass(frozen=True, slots=True)
class LogAccount:
    """What the audit has counted in the log of a partition.

    Attributes:
        begin, end: the first offset that Kafka has, and the end offset.
        covered: the offset up to which the ledger has counted.
        present: the number of records before ``covered``. In a task topic, the records inside the packs count.
        seeded: how many of these precede the first offset of a view that has begun with the stored table, or after other views.
        uncountable: in a task topic, how many more records the ledger may have, from packs that are deleted or fenced.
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

    ``cut`` means that retention or an erasure has deleted some of them. ``shared`` means that some may belong to an older
    generation, which a dead letter does not name.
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
    """Check one ledger line and describe its problems. ``place`` is its topic, its partition and the name of its view."""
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
        notes.append(f"{dead.topic} has lost records to retention or to an erasure")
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
