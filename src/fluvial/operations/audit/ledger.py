"""Audits the ledger: counts the records and the dead letters in Kafka, and compares them with the counts of the workers.

Each checkpoint has a ledger line for each view: how many records it has read up to the offset that the line "covers", and what
became of them. `LedgerAuditor` reads Kafka for `fluvial audit`, and `accounts` decides whether the numbers agree.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.formats.columnar.records import EVERY_PARTITION, RecordColumns
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.formats.packs import Pack, open_packs
from fluvial.base.transport.dead_letters import RECEIVE_STAGE, list_named_readers
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.erased import NOTHING_ERASED, read_erased, without_erased
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.dead_letters.letters import SUFFIX, DeadLetterLog
from fluvial.deployment.ledger.balance import LedgerLine, list_ledger_lines
from fluvial.errors import AuditError
from fluvial.operations.audit.accounts import AuditedLine, DeadLetterCount, LogAccount, check_account
from fluvial.operations.running.scanning import scan_log
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.reading import follow_checkpoints
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.deployment.shuffle_starts import read_shuffle_starts

# The names of the steps that have rejected a record, by the partition and the offset in its dead letters.
Rejections = Mapping[tuple[int, int], Collection[str]]


@dataclass(slots=True)
class RecordCounter:
    """Counts the records of a partition as its ledger should. In a task topic, these are the contents of the packs.

    Attributes:
        counts: by offset, how many records and marks precede it. The caller chooses the offsets.
        router_generation: the generation of the routers whose packs the table takes now; None unless this is a task topic.
        rejections: the dead letters of the table's topic. They name a record, so only the packs show which task has it.
        rejected_packs: the offset of the pack that has each of the rejected records of this task.
        fenced_records: how many records the packs of other generations have. The table may have taken any number of them.
    """

    counts: dict[int, int]
    router_generation: int | None = None
    rejections: Rejections = field(default_factory=dict)
    rejected_packs: dict[tuple[int, int], int] = field(default_factory=dict)
    fenced_records: int = 0
    _next_offsets: dict[int, int] = field(default_factory=dict)

    def add(self, records: RecordColumns) -> None:
        """Count the next batch."""
        sizes = np.ones(len(records), np.int64)
        if self.router_generation is not None:
            for offset, pack in open_packs(records, records.topic)[0].packs.items():
                sizes[records.offset.searchsorted(offset)] = self._count_new_records(pack, offset)
        for end in self.counts:
            self.counts[end] += int(sizes[records.offset < end].sum())

    def _count_new_records(self, pack: Pack, pack_offset: int) -> int:
        """Count the records of a pack that the table takes. After a restart, a router repeats some that it has taken already."""
        if pack.generation != self.router_generation:
            self.fenced_records += len(pack.entries)
            return 0
        count = 0
        for partition, offset in pack.entries[["partition", "offset"]].tolist():
            if offset < self._next_offsets.get(partition, 0):
                continue
            count += 1
            self._next_offsets[partition] = offset + 1
            if (partition, offset) in self.rejections:
                self.rejected_packs[partition, offset] = pack_offset
        return count


class LedgerAuditor:
    """Audits the ledgers of some views in some partitions. Blocking; raises a `FluvialError` if a server does not answer."""

    def __init__(
        self,
        settings: Settings,
        plans: Mapping[str, TopicPlan],
        views: Sequence[PlannedView],
        partitions: range,
        report: ReportProgress,
    ) -> None:
        self._settings = settings
        self._plans = plans
        self._partitions = partitions
        self._report = report
        self._readers = [(topic, view.name) for view in views for topic in view.topics.values()]
        self._deployment = read_deployment(settings)
        self._shuffle_starts = read_shuffle_starts(settings, self._deployment) if views else {}

    def audit(self) -> list[AuditedLine]:
        """Return a line for each view, topic and partition. Raises an `AuditError` if none of them has a checkpoint."""
        topics = list(dict.fromkeys(topic for topic, _ in self._readers))
        all_manifests = follow_checkpoints(self._settings, topics).poll()
        manifests = {(place.topic, place.partition): manifest for place, manifest in all_manifests.items()}
        # The logs are read after the checkpoints, so that no checkpoint covers more than they have.
        logs = read_logs(self._settings, [*topics, *(self._plans[topic].dead_letter_topic for topic in topics)])
        ends = {(topic, number): end for topic in topics for number, end in enumerate(logs[topic].end_offsets)}
        ledger = [
            line
            for line in list_ledger_lines(all_manifests, ends)
            if (line.topic, line.name) in self._readers and line.partition in self._partitions
        ]
        if not ledger:
            raise self._explain_missing_checkpoints()
        audited = []
        for topic in topics:
            audited += self._audit_topic(topic, [line for line in ledger if line.topic == topic], logs, manifests)
        return sorted(audited, key=lambda line: self._readers.index((line.topic, line.name)))

    def _explain_missing_checkpoints(self) -> AuditError:
        worker = self._settings.worker
        problem = (
            f"group {worker.group} has no checkpoint of {','.join(dict.fromkeys(name for _, name in self._readers))}"
        )
        if self._partitions != EVERY_PARTITION:
            hint = "check --partitions; `fluvial ledger --by-partition` lists the partitions that have one"
            return AuditError(f"{problem} in these partitions", hint=hint)
        hint = "run `fluvial worker` or `fluvial run`; a worker writes one every few seconds"
        return AuditError(f"{problem} in generation {worker.generation} yet", hint=hint)

    def _audit_topic(
        self,
        topic: str,
        ledger: Sequence[LedgerLine],
        logs: Mapping[str, Log],
        manifests: Mapping[tuple[str, int], Manifest],
    ) -> list[AuditedLine]:
        plan = self._plans[topic]
        log = logs[topic]
        rejections, lacks_letters = self._read_rejections(plan, logs.get(plan.dead_letter_topic, Log()))
        counters: dict[int, RecordCounter] = {}
        for line in ledger:
            generation = _read_router_generation(manifests[topic, line.partition]) if plan.is_routed else None
            counter = counters.setdefault(line.partition, RecordCounter({}, generation, rejections))
            counter.counts |= {self._find_seed_offset(line): 0, line.covered: 0}
        self._count_records(topic, log, counters)
        lines = {(line.name, line.partition): line for line in ledger}
        audited = []
        for name in (name for source, name in self._readers if source == topic):
            is_shared = self._deployment.generation(name) > 0
            for partition, (begin, end) in enumerate(zip(log.first_offsets, log.end_offsets, strict=True)):
                if partition not in self._partitions:
                    continue
                own_line = lines.get((name, partition))
                account, letter_count = LogAccount(begin, end, begin, 0), 0
                if own_line is not None:
                    account = self._describe_log(own_line, begin, counters[partition])
                    letter_count = _count_letters(own_line, counters[partition])
                letters = DeadLetterCount(plan.dead_letter_topic, letter_count, lacks_letters, is_shared)
                audited.append(check_account((topic, partition, name), own_line, account, letters))
        return audited

    def _describe_log(self, line: LedgerLine, begin: int, counter: RecordCounter) -> LogAccount:
        uncountable = None
        if counter.router_generation is not None:
            uncountable = (min(begin, line.covered) << SLOT_BITS) + counter.fenced_records
        seeded = counter.counts[self._find_seed_offset(line)]
        return LogAccount(begin, line.end, line.covered, counter.counts[line.covered], seeded, uncountable)

    def _find_seed_offset(self, line: LedgerLine) -> int:
        """Return the offset at which a view has begun with the stored table or in the shuffle topic, or else 0."""
        start = self._shuffle_starts.get(line.name)
        if start is not None and start.topic == line.topic and line.partition < len(start.offsets):
            return start.offsets[line.partition]
        rebuild = self._deployment.rebuilds.get(line.name)
        for table in rebuild.inputs if rebuild else ():
            if table.seed and table.topic == line.topic and line.partition < len(table.first_offsets):
                return table.first_offsets[line.partition]
        return 0

    def _count_records(self, topic: str, log: Log, counters: Mapping[int, RecordCounter]) -> None:
        kafka = self._settings.kafka
        ranges = {
            number: (log.first_offsets[number], min(max(counter.counts), log.end_offsets[number]))
            for number, counter in counters.items()
        }
        # Workers ignore the records that were erased before their generation.
        generation = 0 if self._plans[topic].is_routed else self._settings.worker.generation
        ignored = read_erased(kafka, [topic], below_generation=generation) if generation else NOTHING_ERASED

        def add(records: RecordColumns) -> None:
            counters[records.partition].add(without_erased(records, ignored))

        scan_log(TopicSource(kafka, topic), ranges, add, self._report)

    def _read_rejections(self, plan: TopicPlan, queue: Log) -> tuple[Rejections, bool]:
        """Return the records of a topic that workers have rejected, and whether Kafka lacks some of their dead letters.

        Rows that views leave out, or that a sink could not write, are excluded, because the worker has counted their events.
        So are MQTT messages, which no worker has seen.
        """
        kafka = self._settings.kafka
        rejections = defaultdict[tuple[int, int], set[str]](set)
        if not any(queue.end_offsets):
            return rejections, False
        with open_registry(self._settings.registry) as registry:
            queues = {plan.dead_letter_topic.removesuffix(SUFFIX): len(queue.end_offsets)}
            for letter in DeadLetterLog(kafka, registry).letters(queues):
                is_counted = not letter.is_report and letter.stage not in (RECEIVE_STAGE, "process", "write")
                if is_counted and letter.record.topic == plan.origin_topic:
                    names = list_named_readers(letter.error_message) or [step.name for step in plan.steps]
                    rejections[letter.record.partition, letter.record.offset].update(names)
        return rejections, any(queue.first_offsets) or bool(read_erased(kafka, [plan.dead_letter_topic]))


def _read_router_generation(manifest: Manifest) -> int:
    tables = (one for name, one in manifest.values["components"].items() if name.startswith(TABLE_PREFIX))
    return max((table["history"].get("router_generation", 0) for table in tables), default=0)


def _count_letters(line: LedgerLine, counter: RecordCounter) -> int:
    """Return how many of the records that a ledger covers have a dead letter of its view."""
    offsets = counter.rejected_packs
    if counter.router_generation is None:
        offsets = {
            (partition, offset): offset for partition, offset in counter.rejections if partition == line.partition
        }
    return sum(offset < line.covered and line.name in counter.rejections[record] for record, offset in offsets.items())
