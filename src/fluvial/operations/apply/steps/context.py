"""What the steps of one plan share: the servers, the services, and the deployment record as they have changed it.

The deployment record has a `Rebuild` for each rebuilt table or view, whose status is "paused" while it is prepared, "log" while
workers catch up, and then "done". Services follow each revision of the record by reloading, or else by restarting.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Literal

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ReportProgress, no_report
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.deployment import DeploymentRecord, Status, store_deployment
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.journal import Journal
from fluvial.operations.apply.changes import Applied, ChangePlan
from fluvial.operations.apply.kept_partitions import with_kept_partitions
from fluvial.operations.running.preloading import WorkerPreloader
from fluvial.operations.running.waiting import Services
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.applied import AppliedDeclarations, encode_applied
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """A selection of the tables and views that are being rebuilt."""

    tables: list[TableStep]
    views: list[PlannedView]

    @property
    def names(self) -> list[str]:
        """Their keys in the deployment record."""
        return [one.name for kind in (self.tables, self.views) for one in kind]


def select_rebuilt(settings: Settings, catalog: Catalog, deployment: DeploymentRecord, *statuses: Status) -> Rebuilt:
    """Return the tables and views that the settings select, and whose rebuilds have one of the ``statuses``."""
    selection = settings.worker.pipelines
    names = {name for name, rebuild in deployment.rebuilds.items() if rebuild.status in statuses}
    return Rebuilt(
        [table for table in map(TableStep, catalog.select_tables(selection)) if table.name in names],
        [view for view in catalog.select_views(selection) if view.name in names],
    )


def adopt_plans(catalog: Catalog, deployment: DeploymentRecord) -> Catalog:
    """Return a catalog with the division of a record, and with the plans with which its rebuilds have begun."""
    digests = {name: rebuild.digest for name, rebuild in deployment.rebuilds.items()}
    return catalog.with_division(deployment.division).with_versions(digests)


class Run:
    """The context of the steps of a plan. Methods block.

    Attributes:
        deployment: the planned record. Steps change it, and `record` stores it.
        unstored_declarations: `record` stores them with it, so that services get both at once.
        can_reload: whether services can follow the next revisions without a restart.
        restarting_members: the services that have been told to restart.
        views_without_old_rows: the views whose tables were empty when their continued rows were published.
        preloader: loads a worker's code in advance. It must have ended before this process does the work of the workers.
        resources: what must last until the end of the plan.
    """

    def __init__(
        self, settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress = no_report
    ) -> None:
        self.catalog = adopt_plans(catalog, plan.deployment)
        self.settings = with_kept_partitions(settings, self.catalog)
        self.report = report
        self.can_reload = can_reload(plan, self.catalog)
        live_replaced_views = list_live_replaced_views(plan, self.catalog) if self.can_reload else ()
        self.deployment = replace(plan.deployment, live_former_views=live_replaced_views)
        self.plan = replace(plan, deployment=self.deployment)
        self.unstored_declarations: AppliedDeclarations | None = None
        self.journal = Journal(settings)
        self.admin = admin_client(settings.kafka, {"log_level": 4})
        self.services = Services(settings, catalog.with_division(plan.deployment.division), report)
        self.preloader = WorkerPreloader()
        self.applied = Applied()
        self.restarting_members: Mapping[str, str] = {}
        self.views_without_old_rows: set[str] = set()
        self.resources = ExitStack()

    def set_status(self, names: Iterable[str], status: Status) -> None:
        """Set the status of some rebuilds, without storing the record."""
        rebuilds = self.deployment.rebuilds
        changed = {name: rebuilds[name].with_status(status) for name in names}
        self.deployment = self.deployment.with_rebuilds(changed)

    def record(self, revisions: int = 0) -> None:
        """Store the deployment record, with its revision raised by ``revisions``."""
        reloads = self.deployment.reloads + revisions if self.can_reload else 0
        self.deployment = replace(self.deployment, revision=self.deployment.revision + revisions, reloads=reloads)
        declarations, self.unstored_declarations = self.unstored_declarations, None
        store_deployment(self.settings, self.deployment, encode_applied(declarations) if declarations else None)

    def announce(self) -> None:
        """Store the record as a new revision, which services follow."""
        self.record(revisions=1)

    def announce_and_wait(self) -> None:
        """Store a new revision, and return when the running services follow it, or have stopped to restart."""
        members = self.services.members()
        self.announce()
        if self.can_reload:
            self.services.wait_until_reloaded(self.services.members(), self.deployment.revision)
        else:
            self.services.wait_until_gone(members)

    def wait_for_sinks(self) -> None:
        """Return when Cassandra has the present rows and alerts of the rebuilds that are not held."""
        deployment = self.deployment
        rebuilt = select_rebuilt(self.settings, self.catalog, deployment, "log")
        topics = [view.result_topic for view in rebuilt.views if not deployment.is_held(view.name)]
        if any(view.declared.alert for view in rebuilt.views):
            topics.append(self.settings.kafka.topic(ALERTS_TOPIC))
        self.services.wait_for_sinks(topics)

    @contextmanager
    def open_rows(self, purpose: Literal["read", "write"]) -> Iterator[KeyspaceReader]:
        """Yield a reader of Cassandra, with the consistency level of a purpose."""
        with cassandra_errors(), connected(self.settings.cassandra, purpose) as session:
            yield KeyspaceReader(session, self.settings.cassandra.keyspace)

    def open_encoder(self, view: PlannedView) -> Encoder:
        """Return the encoder of a view's result topic."""
        schema = self.catalog.schema_of(view.result_topic)
        with open_registry(self.settings.registry) as registry:
            return Encoder(schema, registry.schema_id(f"{view.result_topic}-value", schema))


def can_reload(plan: ChangePlan, catalog: Catalog) -> bool:
    """Return whether services can follow a plan without a restart.

    For that, it must leave the copies of external topics, the stored rows of tables, and the topics that workers read as they
    are.
    """
    sql_names = {*catalog.tables, *(view.name for view in catalog.views)}
    changed_names = {change.name for change in plan.changes if change.action not in ("remove", "configure", "resolve")}
    read_topics = set(catalog.plans())
    # A loss of the shuffle topic rebuilds its views. Otherwise, its checkpoints only go because its last view has left.
    if not any(SHUFFLE in view.topics for view in catalog.views if view.name in changed_names):
        read_topics.discard(catalog.shuffle_topic)
    has_lost_topics = not read_topics.isdisjoint(plan.alterations.lost_topics)
    return changed_names <= sql_names and not (plan.alterations.copies or has_lost_topics)


def list_live_replaced_views(plan: ChangePlan, catalog: Catalog) -> tuple[str, ...]:
    """Return the views whose previous versions may go on until the new ones have caught up."""
    held_views = [view for view in catalog.views if plan.deployment.is_held(view.name)]
    # Two versions cannot share the view's own shuffle topic, nor continue in one that has lost records.
    return tuple(
        view.name
        for view in held_views
        if view.own_shuffle_topic not in (*view.topics.values(), *plan.alterations.lost_topics)
    )
