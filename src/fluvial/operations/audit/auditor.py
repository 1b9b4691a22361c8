"""Audits: comparing the ledger with the log, and the rows with recomputed ones."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

from fluvial.base.diagnostics.progress import ProgressMeter, ReportProgress
from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, read_deployment
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.deployment.changes.services import require_runnable
from fluvial.deployment.ledger.balance import (
    AuditedLine,
    DeadLetterCount,
    LedgerLine,
    LogAccount,
    check_account,
    read_ledger,
)
from fluvial.deployment.monitoring.incomplete import find_incomplete_views
from fluvial.deployment.stores.losses import find_losses
from fluvial.deployment.stores.saved_views import SavedViews
from fluvial.errors import AuditError
from fluvial.operations.audit.copies import audit_copies
from fluvial.operations.audit.log import AuditReader, DeadLetterOffsets
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.results import Audit
from fluvial.operations.audit.views.auditor import ViewAuditor
from fluvial.operations.audit.views.results import AuditedView
from fluvial.operations.audit.views.task_logs import TaskLog, read_router_generations
from fluvial.operations.audit.views.workspace import AuditWorkspace
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.deployment.shuffle_starts import ShuffleStart, read_shuffle_starts

if TYPE_CHECKING:
    from fluvial.operations.audit.copies import AuditedCopy


class Auditor:
    """Audits the views of a deployment. Blocking."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        names: Sequence[str],
        report: ReportProgress,
        partitions: range = EVERY_PARTITION,
    ) -> None:
        """Select views: the named ones, or all that the settings run; and the partitions of their sources.

        Raises:
            PipelineError: a name is unknown.
        """
        self._settings = settings
        self._catalog = catalog = read_deployed_catalog(settings, catalog)
        self._report = report
        self._partitions = partitions
        selection = ",".join(names) or settings.worker.pipelines
        catalog.check_names(selection)
        self._views = catalog.select_views(selection)
        require_runnable(
            {view.name: catalog.unavailable[view.name] for view in self._views if view.name in catalog.unavailable}
        )
        self._plans: dict[str, TopicPlan] = catalog.plans(selection)
        self._readers = [(topic, view.name) for view in self._views for topic in view.topics.values()]
        self._topics = list(dict.fromkeys(topic for topic, _ in self._readers))
        self._names = ",".join(dict.fromkeys(name for _, name in self._readers))
        self._progress = GroupProgress(settings.kafka)
        self._log = AuditReader(settings)

    @cached_property
    def _deployment(self) -> DeploymentRecord:
        return read_deployment(self._settings)

    @cached_property
    def _shuffle_starts(self) -> Mapping[str, ShuffleStart]:
        return read_shuffle_starts(self._settings, self._deployment) if self._views else {}

    def audit(self, rows: RowAuditOptions | None) -> Audit:
        """Compare the ledger with the log, copies with their sources and, if ``rows`` is given, the tables with recomputed rows.

        Raises:
            FluvialError: a server does not answer, or there is no checkpoint yet.
        """
        with self._begin_audit_of_logs(rows) as finish_audit:
            with closing(AuditWorkspace(self._settings)) as workspace:
                views = tuple(self._audit_views(rows, workspace))
            audit = finish_audit()
        audited_names = {view.view for view in views}
        uncompared = tuple(view.name for view in self._views if view.name not in audited_names)
        return replace(audit, copies=self._audit_copies(), views=views, uncompared_views=uncompared)

    @contextmanager
    def _begin_audit_of_logs(self, rows: RowAuditOptions | None) -> Iterator[Callable[[], Audit]]:
        """Provide a function that returns all but the audits of views. These mostly wait for DuckDB and Cassandra."""
        if not rows or not self._settings.clients.has_parallel_threads:
            audit = self.audit_ledger()
            yield lambda: audit
            return
        ledger = self._ledger()  # without a checkpoint, there is nothing to compare either
        with ThreadPoolExecutor(1, "fluvial-audit") as pool:
            try:
                yield pool.submit(self._check_ledger, ledger).result
            except BaseException:
                self._log.stop()
                raise

    def _audit_views(self, rows: RowAuditOptions | None, workspace: AuditWorkspace) -> Iterator[AuditedView]:
        incomplete_views = {one.view: one for one in find_incomplete_views(self._settings, self._views)}
        lost_tables = self._find_lost_tables() if rows and 0 in self._partitions else {}
        for view in self._views:
            if loss := lost_tables.get(view.name):
                yield AuditedView(view.name, doubts=(loss,), notes=(APPLY_HINT,), is_incomplete=True)
            elif incomplete := incomplete_views.get(view.name):
                doubts = tuple(f"it lacks {lack}" for lack in incomplete.lacks)
                yield AuditedView(view.name, doubts=doubts, notes=(incomplete.hint,), is_incomplete=True)
            # A row can depend on all partitions, so one of several divided audits compares all rows.
            elif rows and 0 in self._partitions:
                yield ViewAuditor(self._settings, self._catalog, view, rows, workspace, self._report).audit()

    def _find_lost_tables(self) -> dict[str, str]:
        """Return what has happened to the tables with frozen rows, by view. No comparison would miss these rows."""
        saved_views = SavedViews(self._settings, self._views)
        names = {view.name for view in saved_views.views}
        losses = saved_views.add_losses(find_losses(self._settings, self._catalog)) if names else []
        return {loss.view: loss.reason for loss in losses if loss.kind == "table lost" and loss.view in names}

    def _audit_copies(self) -> "tuple[AuditedCopy, ...]":
        names = {self._plans[topic].origin_topic for topic in self._topics}
        topics = [topic for topic in self._catalog.external_topics() if topic.name in names]
        # A copy has other partitions than its source, so one of several divided audits compares all of it.
        if not topics or 0 not in self._partitions:
            return ()
        return tuple(audit_copies(self._settings, self._catalog, topics, self._report))

    def audit_ledger(self) -> Audit:
        """Compare only the ledger with the log."""
        return self._check_ledger(self._ledger())

    def _check_ledger(self, ledger: Mapping[tuple[str, int, str], LedgerLine]) -> Audit:
        positions = self._sources()
        accounts = self._check_accounts(ledger, positions, self._count_records(ledger, positions))
        return Audit(tuple(accounts))

    def _sources(self) -> dict[tuple[str, int], GroupPosition]:
        return {(p.topic, p.partition): p for p in self._positions(self._topics) if p.partition in self._partitions}

    def _ledger(self) -> dict[tuple[str, int, str], LedgerLine]:
        names = self._names
        worker = self._settings.worker.model_copy(update={"pipelines": names})
        lines = read_ledger(self._settings.model_copy(update={"worker": worker}), self._catalog, self._partitions)
        ledger = {(n.topic, n.partition, n.name): n for n in lines if (n.topic, n.name) in self._readers}
        if not ledger and self._partitions != EVERY_PARTITION:
            raise AuditError(
                f"group {worker.group} has no checkpoint of {names} in these partitions",
                hint="check --partitions; `fluvial ledger --by-partition` lists those that have one",
            )
        if not ledger:
            raise AuditError(
                f"group {worker.group} has no checkpoint of {names} in generation {worker.generation} yet",
                hint="run `fluvial worker` or `fluvial run`; a worker writes one every few seconds",
            )
        return ledger

    def _positions(self, topics: Iterable[str]) -> list[GroupPosition]:
        return self._progress.positions(self._settings.worker.group, topics)

    def _count_records(
        self, ledger: Mapping[tuple[str, int, str], LedgerLine], positions: Mapping[tuple[str, int], GroupPosition]
    ) -> dict[tuple[str, int, int], int]:
        """Return how many records a partition has before each offset at which a ledger begins or ends."""
        offsets: dict[tuple[str, int], set[int]] = {}
        for (topic, partition, _), line in sorted(ledger.items()):
            if not self._plans[topic].is_routed:
                offsets.setdefault((topic, partition), set()).update((self._find_seed_offset(line), line.covered))
        total = sum(max(max(own) - positions[place].begin, 0) for place, own in offsets.items())
        meter = ProgressMeter(self._report, "log", "offsets", total)
        present = {}
        for (topic, partition), own in offsets.items():
            at = positions[topic, partition]
            begin = at.begin
            count = 0
            for until in sorted(own):
                if (end := min(until, at.end)) > begin:
                    count += self._log.count(topic, partition, begin, end, meter)
                    begin = end
                present[topic, partition, until] = count
        meter.finish()
        return present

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

    def _check_accounts(
        self,
        ledger: Mapping[tuple[str, int, str], LedgerLine],
        positions: Mapping[tuple[str, int], GroupPosition],
        present: Mapping[tuple[str, int, int], int],
    ) -> list[AuditedLine]:
        dead = self._read_dead_letters()
        task_logs = self._read_task_logs(ledger, positions, dead)
        lines = []
        for source, name in self._readers:
            for (topic, partition), position in positions.items():
                if topic != source:
                    continue
                line = ledger.get((topic, partition, name))
                if line is not None and (task_log := task_logs.get((topic, partition))):
                    lines.append(self._check_task(line, position, task_log, dead[topic]))
                    continue
                covered = line.covered if line else position.begin
                seeded = present.get((topic, partition, self._find_seed_offset(line)), 0) if line else 0
                account = LogAccount(
                    position.begin, position.end, covered, present.get((topic, partition, covered), 0), seeded
                )
                lines.append(
                    check_account(
                        (topic, partition, name),
                        line,
                        account,
                        dead[topic].count(name, partition, covered, shared=self._deployment.generation(name) > 0),
                    )
                )
        return lines

    def _read_task_logs(
        self,
        ledger: Mapping[tuple[str, int, str], LedgerLine],
        positions: Mapping[tuple[str, int], GroupPosition],
        dead: Mapping[str, DeadLetterOffsets],
    ) -> dict[tuple[str, int], TaskLog]:
        lines = [line for line in ledger.values() if self._plans[line.topic].is_routed]
        if not lines:
            return {}
        generations = read_router_generations(self._settings)
        logs: dict[tuple[str, int], TaskLog] = {}
        for line in lines:
            place = (line.topic, line.partition)
            if place not in logs:
                logs[place] = TaskLog(generations.get(place, 0), {}, dead[line.topic].unite_views())
            logs[place].counts |= {self._find_seed_offset(line): 0, line.covered: 0}
        total = sum(max(max(log.counts) - positions[place].begin, 0) for place, log in logs.items())
        meter = ProgressMeter(self._report, "tasks", "offsets", total)
        for place, log in logs.items():
            asyncio.run(log.read(self._settings.kafka, positions[place], meter))
        meter.finish()
        return logs

    def _check_task(
        self, line: LedgerLine, position: GroupPosition, log: TaskLog, dead: DeadLetterOffsets
    ) -> AuditedLine:
        """Dead letters name a record of the table's topic, so only the packs show which task has counted them."""
        name = line.name
        uncountable = (min(position.begin, line.covered) << SLOT_BITS) + log.former_records
        seeded = log.counts[self._find_seed_offset(line)]
        dead_count = sum(
            pack_offset < line.covered and offset in dead.offsets.get((name, partition), ())
            for (partition, offset), pack_offset in log.dead_packs.items()
        )
        return check_account(
            (line.topic, line.partition, name),
            line,
            LogAccount(position.begin, position.end, line.covered, log.counts[line.covered], seeded, uncountable),
            DeadLetterCount(dead.topic, dead_count, dead.cut, shared=self._deployment.generation(name) > 0),
        )

    def _read_dead_letters(self) -> dict[str, DeadLetterOffsets]:
        of_dead = {t: self._positions([self._plans[t].dead_letter_topic]) for t in self._topics}
        total = sum(p.end - p.begin for found in of_dead.values() for p in found)
        meter = ProgressMeter(self._report, "dead letters", "records", total)
        dead = {t: self._log.dead_letters(self._plans[t], of_dead[t], meter) for t in self._topics}
        meter.finish()
        return dead
