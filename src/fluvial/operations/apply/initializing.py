"""Creates the topics, schemas and tables of new declarations, and stores these for the services.

This is the work of `fluvial init` and `Fluvial.provision`. The caller holds the lease, and the functions block.
"""

from contextlib import nullcontext
from dataclasses import replace

from fluvial.base.diagnostics.progress import no_report
from fluvial.base.transport.deployment import read_deployment, store_deployment
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.new_views import check_new_views
from fluvial.deployment.provision import ProvisioningReport
from fluvial.deployment.provision.deployment import check_new_sources, provision
from fluvial.deployment.provision.divisions import settle_division
from fluvial.deployment.snapshots.schema_ids import record_schemas, require_recorded_schemas
from fluvial.operations.apply.changes import ChangePlan, PlanOptions
from fluvial.operations.apply.kept_partitions import with_kept_partitions
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.applied import AppliedDeclarations, describe_declarations, encode_applied, store_applied
from fluvial.stream_apps.plan.graph import Catalog


def create_missing(settings: Settings, catalog: Catalog) -> ProvisioningReport:
    """Create and verify the topics, schemas and tables of a catalog. It passes on the errors of `provision`."""
    check_new_sources(catalog)
    if catalog.tables:
        require_recorded_schemas(settings)
    settings = with_kept_partitions(settings, catalog)
    catalog = settle_division(settings, catalog)
    report = provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, catalog)
    if report.ok and catalog.tables:
        record_schemas(settings, catalog)
    return report


def store_first_declarations(settings: Settings, catalog: Catalog, applied: AppliedDeclarations | None) -> None:
    """Let services run a catalog that `create_missing` has prepared. ``applied`` is what is stored so far, and must have no SQL.

    Raises:
        ChangeError: one of its views needs `fluvial apply`.
    """
    check_new_views(settings, catalog)
    declarations = describe_declarations(settings, catalog)
    if applied is not None and declarations.sql:  # running services restart for their first table
        deployment = read_deployment(settings)
        announced = replace(deployment, revision=deployment.revision + 1, reloads=0)
        store_deployment(settings, announced, encode_applied(declarations))
    elif declarations != applied:
        store_applied(settings, declarations)


def only_adds(deployed: Catalog, proposed: Catalog) -> bool:
    """Return whether some declarations have all deployed statements and functions unchanged, apart from further columns."""
    statements = [statement for one in proposed.declarations for statement in (*one.views, *one.macros)]
    return (
        all(statement in statements for one in deployed.declarations for statement in (*one.views, *one.macros))
        and {one.outline for one in deployed.functions} <= {one.outline for one in proposed.functions}
        and all(_extends(proposed.tables.get(name), table) for name, table in deployed.tables.items())
        and not deployed.unavailable
    )


def _extends(table: SqlTable | None, deployed: SqlTable) -> bool:
    if table is None:
        return False
    names = {column.name for column in deployed.columns}
    return replace(table, columns=tuple(column for column in table.columns if column.name in names)) == deployed


def apply_additions(settings: Settings, catalog: Catalog) -> None:
    """Apply the declarations as `fluvial apply` does, but refuse a loss instead of asking the user.

    Raises:
        ChangeError: the plan loses or needs something.
    """
    from fluvial.operations.apply.run import Dialog, apply_declarations  # slow to import, and rarely needed

    def refuse_losses(plan: ChangePlan, _: object) -> None:
        for change in (change for change in plan.changes if change.losses):
            raise ChangeError(f"{change.name} would lose {change.losses[0]}", hint="run `fluvial apply`, which asks")

    def ignore(*_: object) -> None:
        pass

    dialog = Dialog(ignore, ignore, refuse_losses, lambda: nullcontext(no_report), ignore)
    apply_declarations(settings, catalog, PlanOptions(), dialog)
