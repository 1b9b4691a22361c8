"""The first steps of `fluvial apply`: they store what rebuilds begin with, and give the services their new instructions.

The steps share a `Run`, which `context` explains. To "announce" the planned deployment record is to store it as a new revision.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.deployment import deployment_topic, read_deployment
from fluvial.deployment.provision.topics import create_missing_topics, topic_specs
from fluvial.deployment.snapshots.erasures import spread_erasure_number
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.deployment.upgrade.bucket_indexes import complete_bucket_indexes
from fluvial.operations.apply.changes import Refill
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.seeding.continuing import ContinuedViews
from fluvial.operations.apply.seeding.dead_letters import settle_late_letters
from fluvial.operations.apply.seeding.present_views import add_present_views
from fluvial.operations.apply.seeding.tables import store_seeds
from fluvial.operations.apply.steps.context import Run
from fluvial.operations.apply.views.refill import confirm_refills, refill_tables
from fluvial.operations.backups.restore import Survey
from fluvial.operations.backups.undo import is_shorter
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.applied import read_applied, store_applied


@dataclass(frozen=True)
class RefillTables(Step[Run]):
    """Writes the rows that Cassandra has lost, and that cannot be computed again."""

    refills: Sequence[Refill]

    def run(self, run: Run) -> None:
        run.applied.notes += refill_tables(run.settings, run.catalog, self.refills, run.report)
        confirm_refills(run.settings, [refill for refill in self.refills if refill.is_exact])


@dataclass(frozen=True)
class ConfirmRefills(Step[Run]):
    """Removes the note that a Cassandra table has lost rows, now that the rebuild which completes it is recorded."""

    refills: Sequence[Refill]

    def run(self, run: Run) -> None:
        confirm_refills(run.settings, self.refills)


@dataclass(frozen=True)
class ResetRetentions(Step[Run]):
    """Gives restored tables their longer retentions back, before the seeds are made.

    Otherwise workers would write further expiry marks after the offsets of the seeds, and these would remove the rows again.
    """

    retentions_ms: Mapping[str, int]

    def run(self, run: Run) -> None:
        recorded = read_deployment(run.settings)
        retentions = self.retentions_ms.items()
        if longer := {name: ms for name, ms in retentions if is_shorter(recorded.retentions.get(name, 0), ms)}:
            planned = run.deployment
            run.deployment = replace(recorded, retentions={**recorded.retentions, **longer}, revision=planned.revision)
            run.announce_and_wait()
            run.deployment = replace(planned, revision=run.deployment.revision)
            run.plan = replace(run.plan, deployment=run.deployment)


class StoreSeeds(Step[Run]):
    """Stores the first states of the changed tables and views, so that no later step discards the only copy of a row."""

    def run(self, run: Run) -> None:
        settings = run.settings
        specs = topic_specs(run.catalog, settings.kafka, settings.worker.group)
        create_missing_topics(run.admin, specs)  # they may be lost
        with lease_files(settings):
            if run.plan.seeds.continuations and run.plan.seeds.replayed_views is None:
                run.plan = add_present_views(settings, run.catalog, run.plan, run.report)
            run.deployment = store_seeds(settings, run.catalog, run.plan, run.report)


class PauseServices(Step[Run]):
    """Returns when no service works on what is paused or removed any more, apart from previous versions that may go on."""

    def run(self, run: Run) -> None:
        settings = run.settings
        topic = settings.kafka.topic(deployment_topic(settings.worker.group))
        specs = topic_specs(run.catalog, settings.kafka, settings.worker.group)
        create_missing_topics(run.admin, [spec for spec in specs if spec.name == topic])
        run.deployment = replace(run.deployment, is_altering=True)
        run.announce_and_wait()


class SettleDeadLetters(Step[Run]):
    """Closes the last dead letters whose records a rebuilt table takes in, and allows redrives again."""

    def run(self, run: Run) -> None:
        settle_late_letters(run.settings, run.catalog)


class PublishContinuedRows(Step[Run]):
    """Publishes the rows of the views that continue a stored state, in their new generation."""

    def run(self, run: Run) -> None:
        views = [continuation.view for continuation in run.plan.seeds.continuations.values()]
        logs = read_logs(run.settings, [view.result_topic for view in views])
        new_names = [view.name for view in views if not any(logs[view.result_topic].end_offsets)]
        with run.open_rows("write") as rows:
            run.views_without_old_rows = {name for name in new_names if not any(map(len, rows.scan_view(name)))}
        asyncio.run(ContinuedViews(run.settings, run.catalog, run.plan, run.report).publish_rows())


@dataclass(frozen=True)
class InstructServices(Step[Run]):
    """Lets the services follow the new declarations, and begin the paused rebuilds in ``names``."""

    names: Sequence[str]

    def run(self, run: Run) -> None:
        run.set_status(self.names, "log")
        run.deployment = replace(run.deployment, is_altering=False)
        if (declarations := run.plan.new_declarations) is not None:
            applied = read_applied(run.settings)
            run.unstored_declarations = replace(declarations, is_followed=False, replaced=applied and applied.followed)
        if run.can_reload:
            run.announce_and_wait()
        else:
            run.restarting_members = run.services.members()
            run.announce()
        failpoints.hit("apply.after-start")


class NoteLastErasure(Step[Run]):
    """Writes the newest erasure number into a storage that may be new, so that it says which erasures its rows have had."""

    def run(self, run: Run) -> None:
        spread_erasure_number(run.settings)


@dataclass(frozen=True)
class ContinueBackups(Step[Run]):
    """Lets the scheduled backups of a lost deployment go on, now that this one has its rows."""

    survey: Survey

    def run(self, run: Run) -> None:
        self.survey.record_lineage()


@dataclass(frozen=True)
class IndexBuckets(Step[Run]):
    """Completes the index of buckets for views whose rows are older than it. A new Cassandra table has one from the start."""

    views: Sequence[str]

    def run(self, run: Run) -> None:
        complete_bucket_indexes(run.settings, self.views, run.report)


@dataclass(frozen=True)
class RecordDeclarations(Step[Run]):
    """Lets gateways follow the declarations, and stores the schemas for snapshots.

    From here on, a plain `fluvial apply` can finish the operation.
    """

    unchanged_views: Collection[str]

    def run(self, run: Run) -> None:
        if (declarations := run.plan.new_declarations) is not None:
            run.services.wait_until_gone(run.restarting_members)
            store_applied(run.settings, declarations)
        if run.catalog.tables:
            record_schemas(run.settings, run.catalog.newest, self.unchanged_views)
        run.journal.hand_over()
