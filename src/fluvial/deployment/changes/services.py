"""Lets running workers and sinks follow the changes of `fluvial apply`.

These functions say which tables and views a service must "leave out" (not run for now), build settings without them, and wait for
the next revision of the deployment record. The "configured" tables and views are those that the setting ``worker.pipelines``
selects.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import aclosing

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, Rebuild, deployment_topic
from fluvial.base.transport.reading import open_log_reader
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.edits.required_columns import list_missing_columns
from fluvial.errors import FluvialError, UnknownFormatError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied import AppliedDeclarations, read_revision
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
    """Return the configured tables and views that a service must not run now, each with the reason.

    Raises:
        CheckpointError: a view is deployed with another version of DuckDB.
    """
    has_changes = deployment.rebuilds or deployment.required_columns
    if deployment.worker_generation > deployment.recorded_generation or not has_changes:
        return {}  # everything is computed anew, or checkpoints decide
    selection = settings.worker.pipelines
    steps: list[TableStep | PlannedView] = [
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
        for one in steps
        if one.name in deployment.rebuilds and (reason := _mismatch(one, deployment.rebuilds[one.name]))
    }
    return tables_without_columns | mismatches


def left_out_by_workers(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> dict[str, str]:
    """Return the tables and views that a worker must not run: those of `left_out`, and those whose Python code it lacks."""
    return select_unavailable(settings, catalog) | left_out(settings, catalog, deployment)


def select_unavailable(settings: Settings, catalog: Catalog) -> dict[str, str]:
    """Return the configured tables and views whose Python code this machine lacks, each with the reason."""
    selection = settings.worker.pipelines
    names = {TableStep(table).name for table in catalog.select_tables(selection)}
    names.update(view.name for view in catalog.select_views(selection))
    return {name: reason for name, reason in catalog.unavailable.items() if name in names}


def require_runnable(reasons: Mapping[str, str]) -> None:
    """Raise a `ChangeError` for the first of ``reasons``, which says by name why tables and views are left out."""
    for name, reason in reasons.items():
        raise ChangeError(f"cannot run {name}: {reason}", hint=f"use the applied Python files, or {APPLY_HINT}")


def settings_without(settings: Settings, catalog: Catalog, owners: Collection[str]) -> Settings | None:
    """Return settings without some views and tables, and without the views of these tables; None if nothing remains.

    A table stays when its views go, so that they can be computed from it later.
    """
    selection = settings.worker.pipelines
    tables = [table.name for table in catalog.select_tables(selection) if TableStep(table).name not in owners]
    views = [view for view in catalog.select_views(selection) if view.tables.keys() <= set(tables)]
    names = [view.name for view in views if view.name not in owners] + tables
    return settings_with_only(settings, names) if names else None


def settings_with_only(settings: Settings, names: Collection[str]) -> Settings:
    """Return settings that select only the named tables and views. ``names`` must not be empty, which would select all."""
    worker = settings.worker.model_copy(update={"pipelines": ",".join(names)})
    return settings.model_copy(update={"worker": worker})


async def wait_for_revision(settings: Settings, revision: int) -> str:
    """Return the reason for a restart, as soon as the record of the deployment has another revision."""
    async with aclosing(watch_deployment(settings)) as revisions:
        while (await anext(revisions))[0].revision == revision:
            pass
    return "the deployment has changed"


async def watch_deployment(settings: Settings) -> AsyncGenerator[tuple[DeploymentRecord, AppliedDeclarations | None]]:
    """Yield the deployment record and the applied declarations: at first, and whenever they may have changed.

    It retries while Kafka fails.
    """
    admin = KafkaAdmin.connect(settings.kafka, ANSWER_SECONDS)
    topic = settings.kafka.topic(deployment_topic(settings.worker.group))
    place = topic, 0
    while True:
        try:
            await admin.require_topic(topic)
            async with open_log_reader(settings.kafka, [topic], wait_ms=int(1000 * FETCH_SECONDS)) as reader:
                _, end = (await reader.bounds([place]))[place]
                reader.start({place: end})
                while True:
                    yield await asyncio.to_thread(read_revision, settings)
                    while not await reader.fetch(FETCH_SECONDS):
                        pass
        except UnknownFormatError:
            raise
        except FluvialError as e:
            log.debug("cannot read the record of the deployment: %s", e)
            await asyncio.sleep(RETRY_SECONDS)


def describe_unavailable(rebuild: Rebuild) -> str:
    """Return why no declaration of a rebuilt table or view can run now; "" if one can."""
    if rebuild.status == "removed":
        return "it was removed from the deployment"
    return "`fluvial apply` is preparing its rebuild" if rebuild.is_waiting else ""


def _mismatch(declared: PlannedView | TableStep, rebuild: Rebuild) -> str:
    """Return why a declaration cannot run with its recorded rebuild, or "" if it can.

    Raises:
        CheckpointError: the plan differs because the view was deployed with another version of DuckDB.
    """
    if reason := describe_unavailable(rebuild):
        return reason
    if declared.digest == rebuild.digest or (
        isinstance(declared, PlannedView) and declared.can_continue(rebuild.digest)
    ):
        return ""
    if isinstance(declared, PlannedView) and not rebuild.is_unfinished:
        require_same_duckdb(declared.name, rebuild.digest, declared.digest)
    return "another declaration of it is deployed"
