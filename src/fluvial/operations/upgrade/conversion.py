"""Converts the pipelines of releases up to 0.6 into views, with some steps before and after an ordinary `fluvial apply`.

Those releases ran pipelines and lookups without views. The conversion copies their rows into tables, which it declares in
"generated SQL". Its "record" is a `Conversion` in Kafka, whose stage says how far it has got. All functions block.

1. Copy the rows of pipelines and the versions of lookups into Kafka, and verify them. A repetition begins anew.
2. Replace the Cassandra tables and result topics, and retire the states. A repetition needs nothing but the record.
3. Apply the declarations together with the generated SQL, which can be repeated like any apply.
4. Delete the obsolete topics, and the record.
"""

# ruff: noqa: S608 -- all names are quoted

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.cassandra.names import SINK_PROGRESS_TABLE, protect_name
from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ReportProgress, no_report
from fluvial.base.query.tables import CATALOGUE, SHARDS
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import Rebuild, deployment_topic, read_deployment, store_deployment
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.provision.alterations import alter_table, replace_schema
from fluvial.deployment.provision.deployment import provision_keyspace
from fluvial.deployment.provision.table_grants import read_pending_grants, record_grants, restore_grants
from fluvial.deployment.provision.tables import change_schema
from fluvial.deployment.provision.topic_settings import find_unsafe_topics, raise_settings
from fluvial.deployment.provision.topics import create_missing_topics, delete_topics, topic_specs
from fluvial.operations.apply.changes import Change, ChangePlan, PlanOptions
from fluvial.operations.apply.run import Dialog, apply_declarations
from fluvial.operations.backups.protected_writes import Protection
from fluvial.operations.upgrade.leftovers import Leftovers, find_leftovers
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.applied_loading import read_proposed_declarations, with_generated_sql
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import plan_declarations
from fluvial.stream_apps.plan.upgrade.conversion_record import Conversion, as_sources, read_conversion, store_conversion
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

if TYPE_CHECKING:
    from fluvial.operations.upgrade.survey import ConversionPlan

# The digest in the rebuild record of a retired pipeline. An alert view that replaces one waits for its alerts.
_PIPELINE_DIGEST = "pipeline"


def plan_conversion(settings: Settings, catalog: Catalog, options: PlanOptions) -> ChangePlan | None:
    """Return what `convert_and_apply` would show first; None if an ordinary plan is enough. It changes nothing."""
    if (conversion := _read_begun(settings)) is not None:
        return _describe_rest(conversion)
    with connected(settings.cassandra, "read") as session:
        if (leftovers := find_leftovers(settings, catalog, session)) is None:
            return None
        with _open_workspace(settings) as database:
            return _survey(settings, catalog, leftovers, session, database, options, no_report)[0].shown


def convert_and_apply(settings: Settings, catalog: Catalog, options: PlanOptions, dialog: Dialog) -> Catalog:
    """Do the work of `fluvial apply`, which begins with any conversion. Return the applied catalog; raises `FluvialError`."""
    if (conversion := _read_begun(settings)) is not None:
        dialog.show_plan(settings, catalog, _describe_rest(conversion))
    else:
        with connected(settings.cassandra, "read") as session:
            if (leftovers := find_leftovers(settings, catalog, session)) is not None:
                conversion, catalog = _begin(settings, catalog, leftovers, session, options, dialog)
    if conversion is None:
        apply_declarations(settings, catalog, options, dialog)
        return catalog
    if conversion.stage == "copied":
        _replace_pipelines(settings, catalog, conversion)
        _record(settings, replace(conversion, stage="replaced"))
    quiet_dialog = _leave_out_converted(dialog, conversion, options)
    apply_declarations(settings, catalog, replace(options, incomplete=True, waits=True), quiet_dialog)
    failpoints.hit("conversion.after-step")
    delete_topics(KafkaAdmin.connect(settings.kafka).client, conversion.obsolete_topics)
    store_conversion(settings, None)
    dialog.say("Converted.")
    return catalog


def _read_begun(settings: Settings) -> Conversion | None:
    conversion = read_conversion(settings)
    return conversion if conversion is not None and conversion.stage != "copying" else None


def _describe_rest(conversion: Conversion) -> ChangePlan:
    effects = [f"replace the Cassandra tables of {', '.join(conversion.views)}"] if conversion.stage == "copied" else []
    reason = "an interrupted conversion has copied the rows of its pipelines"
    return ChangePlan(
        changes=(Change("the deployment", "convert", 0, (reason,), (*effects, "apply the declarations")),)
    )


@contextmanager
def _open_workspace(settings: Settings) -> Iterator[Any]:
    with (
        tempfile.TemporaryDirectory(prefix="fluvial-conversion-") as folder,
        closing(open_database(settings.worker.view_memory_mb << 20, folder)) as database,
    ):
        yield database


def _survey(
    settings: Settings,
    catalog: Catalog,
    leftovers: Leftovers,
    session: Any,
    database: Any,
    options: PlanOptions,
    report: ReportProgress,
) -> tuple[ConversionPlan, Catalog]:
    """Return the plan, and the catalog with its SQL.

    A view that cannot be planned with that SQL thus fails before anything is changed.
    """
    from fluvial.operations.upgrade.survey import Survey  # slow to import, and only needed once

    with open_registry(settings.registry) as registry:
        plan = Survey(settings, catalog, leftovers, session, registry, database, report, options.incomplete).plan()
    declared = with_generated_sql(read_proposed_declarations(settings), as_sources(plan.conversion.sql))
    return plan, plan_declarations(settings, declared)


def _begin(
    settings: Settings, catalog: Catalog, leftovers: Leftovers, session: Any, options: PlanOptions, dialog: Dialog
) -> tuple[Conversion, Catalog]:
    from fluvial.operations.upgrade.copies import Copier  # loads all formats

    with _open_workspace(settings) as database:
        with dialog.show_progress() as report:
            plan, catalog = _survey(settings, catalog, leftovers, session, database, options, report)
        dialog.show_plan(settings, catalog, plan.shown)
        plan.shown.require_applicable()
        dialog.approve(plan.shown, Protection(is_irreversible=any(change.loses_data for change in plan.shown.changes)))
        _prepare_topics(settings, catalog, plan)
        with dialog.show_progress() as report, open_registry(settings.registry) as registry:
            for name, select in plan.selects.items():
                Copier(settings, catalog, registry, database, report).copy(name, select)
                failpoints.hit("conversion.after-step")
    conversion = replace(plan.conversion, stage="copied")
    _record(settings, conversion)
    return conversion, catalog


def _prepare_topics(settings: Settings, catalog: Catalog, plan: ConversionPlan) -> None:
    """Stop the expiry of the remaining events, and provide empty topics for the copies."""
    admin = KafkaAdmin.connect(settings.kafka)
    topics = {catalog.tables[name].topic for name in plan.conversion.tables}
    topics.add(settings.kafka.topic(deployment_topic(settings.worker.group)))
    specs = [spec for spec in topic_specs(catalog, settings.kafka, settings.worker.group) if spec.name in topics]
    raise_settings(admin, find_unsafe_topics(admin, specs))
    for events in plan.events:
        topic = events.table.topic
        if events.log.first_offsets and read_logs(settings, [topic])[topic].first_offsets != events.log.first_offsets:
            raise ChangeError(
                f"Kafka has deleted records of {topic} since the plan was made", hint="run `fluvial apply` again"
            )
    create_missing_topics(admin.client, [spec for spec in specs if spec.name not in plan.conversion.copy_topics])
    interrupted = read_conversion(settings)
    delete_topics(admin.client, interrupted.copy_topics if interrupted else ())
    _record(settings, plan.conversion)
    create_missing_topics(admin.client, specs)
    with open_registry(settings.registry) as registry:
        for topic in plan.conversion.copy_topics:
            replace_schema(registry, f"{topic}-value", catalog.schema_of(topic))


def _record(settings: Settings, conversion: Conversion) -> None:
    store_conversion(settings, conversion)
    failpoints.hit("conversion.after-step")


def _replace_pipelines(settings: Settings, catalog: Catalog, conversion: Conversion) -> None:
    """Leave a deployment in which each pipeline looks like a removed view. Workers drop the states of lower generations."""
    results = [catalog.results[name] for name in conversion.views if name in catalog.results]
    deployment = read_deployment(settings)
    retired = {
        name: Rebuild(_PIPELINE_DIGEST, generation - settings.worker.generation, "removed")
        for name, generation in conversion.generations.items()
    }
    deployment = replace(deployment.with_rebuilds(retired), recorded_generation=settings.worker.generation)
    store_deployment(settings, deployment)
    delete_checkpoints(settings, conversion.checkpoint_topics)
    delete_topics(KafkaAdmin.connect(settings.kafka).client, [result.result_topic for result in results])
    with (
        open_registry(settings.registry) as registry,
        cassandra_errors(),
        connected(settings.cassandra, "write") as session,
    ):
        provision_keyspace(session, settings.cassandra)
        for result in results:
            replace_schema(registry, f"{result.result_topic}-value", catalog.schema_of(result.result_topic))
            session.execute(f"DELETE FROM {protect_name(SINK_PROGRESS_TABLE)} WHERE pipeline = %s", (result.name,))
            for shard in range(SHARDS):
                session.execute(f"DELETE FROM {CATALOGUE} WHERE table_name = %s AND shard = %s", (result.name, shard))
            record_grants(settings, session, result.name)
            change_schema(session, f"DROP TABLE IF EXISTS {protect_name(result.name)}")
            alter_table(settings, session, result.spec, deployment.generation(result.name))
            failpoints.hit("conversion.after-step")
        restore_grants(settings, session, read_pending_grants(settings))


def _leave_out_converted(dialog: Dialog, conversion: Conversion, options: PlanOptions) -> Dialog:
    """Return a dialog for the ordinary apply. The user has seen and accepted what it does to the converted parts."""
    converted = {*conversion.generations, *(TABLE_PREFIX + name for name in conversion.tables)}

    def select_others(plan: ChangePlan) -> ChangePlan:
        changes = tuple(change for change in plan.changes if change.name not in converted)
        return replace(plan, changes=changes, unchanged=(), incomplete_tables={})

    def show_plan(settings: Settings, catalog: Catalog, plan: ChangePlan) -> None:
        if select_others(plan).changes:
            dialog.show_plan(settings, catalog, select_others(plan))

    def approve(plan: ChangePlan, protection: Protection) -> None:
        others = select_others(plan)
        for change in (change for change in others.changes if change.loses_data and not options.incomplete):
            raise ChangeError(
                f"the conversion is unfinished, because {change.name} would lose {change.losses[0]}",
                hint="undo that edit until `fluvial apply` has finished, or add --incomplete",
            )
        dialog.approve(others, protection)

    return replace(dialog, show_plan=show_plan, approve=approve, show_result=lambda *_: None)
