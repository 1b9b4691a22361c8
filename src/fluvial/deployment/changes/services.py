"""What workers and sinks do about changes: leave outdated pipelines out, and notice when they have to start again."""

import asyncio
import logging
from collections.abc import Collection

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, Rebuild, deployment_topic, read_deployment
from fluvial.base.transport.reading import open_log_reader
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.engine import ChangesFacet
from fluvial.deployment.changes.mismatches import compare_digests, describe_unavailable
from fluvial.deployment.changes.views.edits.required_columns import list_missing_columns
from fluvial.errors import FluvialError, UnknownFormatError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.duckdb_version import require_same_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep

# The broker answers a fetch as soon as there is a record, or else after this time.
FETCH_SECONDS = 10.0
RETRY_SECONDS = 2.0
ANSWER_SECONDS = 5.0

log = logging.getLogger(__name__)


def left_out(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> dict[str, str]:
    """Return the configured pipelines and views that a service must not run now, each with the reason.

    Raises:
        ChangeError: a declaration is neither the deployed one nor an earlier one.
        CheckpointError: a view is deployed with another version of DuckDB.
    """
    has_changes = deployment.rebuilds or deployment.required_columns
    if deployment.worker_generation > deployment.recorded_generation or not has_changes:
        return {}  # everything is computed anew, or checkpoints decide
    pipelines = catalog.load_facet(ChangesFacet).find_left_out(settings, catalog, deployment)
    selection = settings.worker.pipelines
    of_sql: list[TableStep | PlannedView] = [
        *map(TableStep, catalog.select_tables(selection)),
        *catalog.select_views(selection),
    ]
    tables_without_columns = {
        TableStep(table).name: f"it is deployed with the column {columns[0]} NOT NULL"
        for table in catalog.select_tables(selection)
        if (columns := list_missing_columns(table, deployment))
    }
    mismatches = {
        one.name: reason
        for one in of_sql
        if one.name in deployment.rebuilds and (reason := _mismatch(one, deployment.rebuilds[one.name]))
    }
    return pipelines | tables_without_columns | mismatches


def require_deployed(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> None:
    """Check that a service can run all configured pipelines.

    Raises:
        ChangeError: it cannot.
    """
    for name, reason in left_out(settings, catalog, deployment).items():
        raise ChangeError(f"cannot run {name}: {reason}", hint=f"use the current declarations, or {APPLY_HINT}")


def deployed_settings(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> Settings | None:
    """Return settings without the pipelines that are `left_out`, and warn about each; None if none remains.

    Raises:
        ChangeError: see `left_out`.
    """
    reasons = left_out(settings, catalog, deployment)
    for name, reason in reasons.items():
        if not (deployment.is_altering and name in deployment.live_former_views):
            log.warning("%s is left out: %s. `fluvial plan` shows the state of the deployment", name, reason)
    return settings_without(settings, catalog, reasons) if reasons else settings


def settings_without(settings: Settings, catalog: Catalog, owners: Collection[str]) -> Settings | None:
    """Return settings without some owners of steps, and what these feed; None if nothing remains.

    A table stays when its views go, so that they can be computed from it later.
    """
    selection = settings.worker.pipelines
    steps = catalog.select_units(selection)
    tables = [table.name for table in catalog.select_tables(selection) if TableStep(table).name not in owners]
    excluded = {*owners, *(step.name for step in steps.values() if not set(owners).isdisjoint(step.upstream))}
    excluded |= {view.name for view in catalog.select_views(selection) if view.tables.keys() - set(tables)}
    names = [one.name for one in catalog.select_results(selection) if one.name not in excluded] + tables
    return settings_with_only(settings, names) if names else None


def settings_with_only(settings: Settings, names: Collection[str]) -> Settings:
    """Return settings that select some tables, views or pipelines: at least one."""
    worker = settings.worker.model_copy(update={"pipelines": ",".join(names)})
    return settings.model_copy(update={"worker": worker})


async def wait_for_revision(settings: Settings, revision: int) -> str:
    """Return the reason for a restart, as soon as the record of the deployment has another revision."""
    admin = KafkaAdmin.connect(settings.kafka, ANSWER_SECONDS)
    topic = settings.kafka.topic(deployment_topic(settings.worker.group))
    while True:
        try:
            await admin.require_topic(topic)
            await _follow_revisions(settings, topic, revision)
        except UnknownFormatError:
            raise
        except FluvialError as e:
            log.debug("cannot read the record of the deployment: %s", e)
            await asyncio.sleep(RETRY_SECONDS)
        else:
            return "the deployment has changed"


async def _follow_revisions(settings: Settings, topic: str, revision: int) -> None:
    place = topic, 0
    async with open_log_reader(settings.kafka, [topic], wait_ms=int(1000 * FETCH_SECONDS)) as reader:
        first, end = (await reader.bounds([place]))[place]
        reader.start({place: max(first, end - 1)})  # the newest record may have arrived since the service read it
        while True:
            has_news = bool(await reader.fetch(FETCH_SECONDS))
            if has_news and (await asyncio.to_thread(read_deployment, settings)).revision != revision:
                return


def _mismatch(declared: PlannedView | TableStep, rebuild: Rebuild) -> str:
    if reason := describe_unavailable(rebuild):
        return reason
    name = declared.name
    if isinstance(declared, TableStep):
        digest = declared.digest
    else:
        known_digests = [rebuild.digest] if declared.can_continue(rebuild.digest) else rebuild.earlier_digests
        version = declared.as_deployed(known_digests)
        digest = next(filter(version.matches, known_digests), version.digest)
        if digest not in rebuild.earlier_digests and not rebuild.is_unfinished:
            require_same_duckdb(name, rebuild.digest, digest)
    return compare_digests(name, digest, {}, rebuild)
