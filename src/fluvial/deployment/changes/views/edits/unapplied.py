"""Keeps workers from losing values by an edit that `fluvial apply` has not shown. Importing this does not load DuckDB.

Checkpoints refuse the edits that need a rebuild. But they can be opened with fewer columns, with a type that rounds, or
with a dropped column, whose old values would return.
"""

import logging
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.provision.table_subjects import list_endangered_columns, list_reused_columns
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.freshness.positions import decode_table_digest

log = logging.getLogger(__name__)


class UnappliedEdits:
    """Checks the tables of a worker. Blocking; raises a `FluvialError` if a server does not answer."""

    def __init__(self, settings: Settings, catalog: Catalog, registry: Registry, deployment: DeploymentRecord) -> None:
        self._settings = settings
        self._catalog = catalog = catalog.with_division(deployment.division)
        self._registry = registry
        self._deployment = deployment
        # `fluvial apply` restarts workers after it has asked, but before it registers the schemas.
        self._tables = [] if deployment.is_altering else list(catalog.select_tables(settings.worker.pipelines))

    def check_start(self) -> None:
        """Raise a `ChangeError` if the worker would remove or alter values. Only an edit that may do so costs a count."""
        for table in self._tables:
            if self._may_lose_values(table) and self._is_new_to_workers(table):
                self._require_no_losses(table)

    def check_reload(self, running_plans: Iterable[TopicPlan]) -> None:
        """Raise a `ChangeError` if a count is needed, which only a restart makes."""
        running_steps = {(step.name, step.declaration_digest) for plan in running_plans for step in plan.tables}
        for step in map(TableStep, self._tables):
            if (step.name, step.declaration_digest) not in running_steps and self._list_endangered_columns(step.table):
                raise ChangeError(f"table {step.table.name} has an edit that is not applied", hint=APPLY_HINT)

    def _list_endangered_columns(self, table: SqlTable) -> list[str]:
        subject, schema = f"{table.topic}-value", self._catalog.schema_of(table.topic)
        reused_columns = list_reused_columns(self._registry, subject, schema)
        return list_endangered_columns(self._registry, subject, schema) + reused_columns

    def _may_lose_values(self, table: SqlTable) -> bool:
        if SQL_TABLE not in self._catalog.schema_of(table.topic):
            return True  # the versions of a topic that is declared in Python may be those of its producers
        try:
            columns = self._list_endangered_columns(table)
        except RegistryUnavailableError:  # without an edit, a worker needs no permission for this subject
            return True
        if columns:
            log.warning("table %s differs from the applied one in %s: %s", table.name, ", ".join(columns), APPLY_HINT)
        return bool(columns)

    def _is_new_to_workers(self, table: SqlTable) -> bool:
        """Workers may go on with the columns that they store already, as in an upgrade or a rolling deployment."""
        positions = GroupProgress(self._settings.kafka).positions(self._settings.worker.group, [table.task_topic])
        digests = {decode_table_digest(position.metadata) for position in positions if position.committed >= 0}
        if not digests:
            has_records = any(position.end for position in positions)
            return has_records and SQL_TABLE in self._catalog.schema_of(table.topic)
        # A commit without a digest says nothing.
        return any(digests) and TableStep(table).declaration_digest not in digests

    def _require_no_losses(self, table: SqlTable) -> None:
        from fluvial.deployment.changes.views.edits.recount import recount_edit  # loads DuckDB

        with ThreadPoolExecutor(1) as pool:  # counting runs event loops, and the caller may be inside one
            counting = pool.submit(recount_edit, self._settings, self._catalog, self._registry, self._deployment, table)
            edit, counts = counting.result()
        if edit.reused_names:
            raise ChangeError(
                f"table {table.name} has an edit that is not applied: {min(edit.reused_names)} is a dropped column",
                hint=f"use the current declarations, or {APPLY_HINT}",
            )
        if losses := list(counts.describe_losses(edit)):
            raise ChangeError(
                f"table {table.name} has an edit that is not applied, and would lose {'; '.join(losses)}",
                hint=f"use the current declarations, or {APPLY_HINT}",
            )
