"""Chooses the declarations that a service runs, and checks that a worker has all applied columns. The functions block.

Usually, services run the applied declarations. A new or upgraded deployment has none, nor has one that has lost the deployment
topic, which stores them. Then there are two candidates: the local files, which may have been edited without `fluvial apply`, and
the copies of files that were recorded for snapshots, which may be out of date. Both are compared with the schemas in the registry
and with the recorded digests of the views' plans.
"""

from collections.abc import Iterator
from contextlib import suppress

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.provision.table_subjects import read_table_schemas
from fluvial.deployment.upgrade.pipelines import require_converted
from fluvial.errors import PipelineError, SchemaError, SettingsError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import parse_sql
from fluvial.stream_apps.plan.applied import AppliedDeclarations, read_applied, read_applied_files
from fluvial.stream_apps.plan.applied_loading import combine_with_files, read_legacy_declarations
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog, plan_declarations
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.views.deployment.deployed_plans import list_recorded_views, read_recorded_digests

_MISTAKES = (PipelineError, SchemaError, SettingsError)


class MissedChangeError(ChangeError):
    """A worker would drop the values of a column that producers may send already."""


def require_applied_columns(settings: Settings, catalog: Catalog) -> None:
    """Raise a `MissedChangeError` if a worker lacks a column that gateways accept.

    `fluvial apply` only waits for the members of the group. A worker that was starting or suspended at that time has missed the
    change, and must not process records.
    """
    with suppress(TransportError):  # without Kafka, the worker cannot fetch any records either
        applied = read_applied(settings)
        for table, column in _list_missing_columns(catalog, applied) if applied and applied.is_followed else ():
            raise MissedChangeError(f"table {table} has got the column {column}", hint="restart this worker")


def _list_missing_columns(catalog: Catalog, applied: AppliedDeclarations) -> Iterator[tuple[str, str]]:
    """Yield the table's name and the column's name for each applied column that a catalog lacks."""
    own_texts = [one.sql.lines for one in catalog.declarations if one.sql]
    sources = [one for one in applied.sql if one.lines not in own_texts]
    for table in (table for source in sources for table in parse_sql(source).tables if table.name in catalog.tables):
        own_names = {name for column in catalog.tables[table.name].columns for name in column.names}
        yield from ((table.name, column.name) for column in table.columns if column.name not in own_names)
    table_names = {table.topic: name for name, table in catalog.tables.items()}
    for topic, schema in zip(applied.topics, applied.schemas, strict=True):
        if name := table_names.get(catalog.kafka.topic(topic.name)):
            own_names = {field["name"] for field in catalog.schema_of(topic.name)["fields"]}
            yield from ((name, field["name"]) for field in schema["fields"] if field["name"] not in own_names)


def load_service_catalog(settings: Settings) -> Catalog:
    """Return the catalog of the deployed declarations, or of the local files if nothing is deployed.

    Raises:
        ChangeError: no declarations are stored, and each candidate differs from a deployed table or view.
        FluvialError: Kafka does not answer, or the declarations that are needed cannot be loaded.
    """
    if (applied := read_applied(settings)) is not None:
        return plan_declarations(settings, combine_with_files(settings, applied))
    if not read_applied_files(settings):
        return choose_matching(settings, load_catalog(settings))
    candidates = []
    with suppress(*_MISTAKES):
        candidates.append(plan_declarations(settings, read_legacy_declarations(settings)))
    with suppress(*_MISTAKES if candidates else ()):
        candidates.append(load_catalog(settings))
    return choose_matching(settings, *candidates)


def choose_matching(settings: Settings, *candidates: Catalog) -> Catalog:
    """Return the candidate that has the most deployed tables and views; in a tie, the first.

    A candidate is ruled out if it declares a deployed table or view differently.

    Raises:
        ChangeError: all candidates are ruled out.
        UnconvertedError: `fluvial apply` must convert the deployment first.
    """
    require_converted(settings)
    comparisons = {catalog: dict(_compare(settings, catalog)) for catalog in candidates}
    if matching := [catalog for catalog in candidates if all(comparisons[catalog].values())]:
        return max(matching, key=lambda catalog: len(comparisons[catalog]))
    edited = min(name for name, is_equal in comparisons[candidates[-1]].items() if not is_equal)
    raise ChangeError(
        f"the deployment has not stored its declarations yet, and {edited} differs from the deployed one",
        hint=f"run `fluvial init` with the files that were last applied, or {APPLY_HINT}",
    )


def _compare(settings: Settings, catalog: Catalog) -> Iterator[tuple[str, bool]]:
    """Yield for each table and view that is known to be deployed whether it is declared in that version."""
    if not catalog.tables:
        return
    with suppress(RegistryUnavailableError), open_registry(settings.registry) as registry:  # this user may be denied
        for table in catalog.tables.values():
            declared = TableRules.of(catalog.schema_of(table.topic))
            if declared and (latest := TableRules.of(next(read_table_schemas(registry, f"{table.topic}-value"), {}))):
                yield (
                    f"table {table.name}",
                    (latest.types, set(latest.not_null)) == (declared.types, set(declared.not_null)),
                )
    deployment = read_deployment(settings)
    views = [view for view in catalog.views if not deployment.is_removed(view.name)]
    digests = read_recorded_digests(settings, views, deployment)
    recorded_names = digests.keys() | list_recorded_views(settings)
    for view in (view for view in views if view.name in recorded_names):
        yield f"view {view.name}", view.can_continue(with_installed_duckdb(digests.get(view.name, "")))
