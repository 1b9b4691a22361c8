"""Counts again which rows and values an edit of one table would lose, while `fluvial apply` is running.

Workers go on storing records after a plan is made. So once all workers enforce a new NOT NULL, `fluvial apply` repeats the plan's
count on the present rows. It does so by a dry run of the table's rebuild, which stores nothing: the "inputs" find the stored rows
and the later records, and the "rows" convert these as the table's next generation would. Tables with a router have their own
classes for both.
"""

from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints, DeployedTable
from fluvial.deployment.changes.views.edits.counts import EditCounts
from fluvial.deployment.changes.views.edits.declarations import TableEdit
from fluvial.deployment.changes.views.routed_inputs import choose_inputs_class
from fluvial.deployment.changes.views.routed_rows import choose_rows_class
from fluvial.deployment.changes.views.table_changes import TableRecipe
from fluvial.errors import LostFileError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TableStep


def recount_edit(
    settings: Settings, catalog: Catalog, registry: Registry, deployment: DeploymentRecord, table: SqlTable
) -> tuple[TableEdit, EditCounts]:
    """Return how a table's declaration has changed, and how many rows and values that removes or alters. Blocking.

    The counts cover the stored rows, and all later records that Kafka has acknowledged.

    Raises:
        ChangeError: a file of the table is lost.
        FluvialError: Kafka, the registry or the store does not answer.
    """
    step = TableStep(table)
    plan = catalog.plans()[table.task_topic]
    deployed = DeployedTable(DeployedCheckpoints(settings, deployment), plan, step, registry)
    last_rebuild = deployment.table_rebuild(step.name)
    inputs = choose_inputs_class(table)(
        settings, registry, catalog.schema_of(table.topic), deployed, last_rebuild, TableRecipe(step)
    )
    try:
        return deployed.edit, choose_rows_class(table)(
            inputs, plan, deployment.generation(step.name) + 1
        ).count_conversion()
    except LostFileError as error:
        raise ChangeError(f"cannot check the edit of table {table.name}: {error.message}", hint=APPLY_HINT) from None
