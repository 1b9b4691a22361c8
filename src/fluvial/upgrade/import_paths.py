"""Released import paths. They keep programs working whose imports name a module that is elsewhere.

``import fluvial.query`` returns the very module `fluvial.base.query`, and so it is with the modules below it. Nothing is
loaded until a program asks for it. fluvial itself uses none of these paths.
"""

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

# The current name of each released module or package.
CURRENT_MODULES = {
    "fluvial.aggregates": "fluvial.pipelines.aggregates",
    "fluvial.api": "fluvial.serving.api",
    "fluvial.archive": "fluvial.base.archive",
    "fluvial.avro": "fluvial.base.formats.avro",
    "fluvial.cassandra": "fluvial.base.cassandra",
    "fluvial.compiling": "fluvial.base.compiling",
    "fluvial.declare": "fluvial.stream_apps.declare",
    "fluvial.declare.durations": "fluvial.base.formats.durations",
    "fluvial.diagnostics": "fluvial.base.diagnostics",
    "fluvial.formats": "fluvial.base.formats",
    "fluvial.formats.avro.registry": "fluvial.base.transport.registry",
    "fluvial.kernel_cache": "fluvial.base.compiling.kernel_cache",
    "fluvial.metrics": "fluvial.base.diagnostics.metrics",
    "fluvial.operations.audit.ledger": "fluvial.deployment.ledger.balance",
    "fluvial.operations.audit.ledger_counts": "fluvial.deployment.ledger.ledger_counts",
    "fluvial.operations.audit.partitioners": "fluvial.deployment.ledger.partitioners",
    "fluvial.operations.audit.sampled_keys": "fluvial.deployment.ledger.sampled_keys",
    "fluvial.operations.audit.split_keys": "fluvial.deployment.ledger.split_keys",
    "fluvial.operations.dead_letters": "fluvial.deployment.dead_letters",
    "fluvial.operations.files": "fluvial.operations.backups",
    "fluvial.operations.monitoring": "fluvial.deployment.monitoring",
    "fluvial.operations.monitoring.doctor": "fluvial.operations.doctor",
    "fluvial.operations.monitoring.overview": "fluvial.operations.overview",
    "fluvial.operations.packages": "fluvial.base.packages",
    "fluvial.operations.provision": "fluvial.deployment.provision",
    "fluvial.operations.rebuild": "fluvial.operations.apply.planning",
    "fluvial.operations.rebuild.compare": "fluvial.deployment.changes.compare",
    "fluvial.operations.rebuild.deployed": "fluvial.deployment.changes.deployed",
    "fluvial.operations.rebuild.former_rows": "fluvial.deployment.changes.former_rows",
    "fluvial.operations.rebuild.progress": "fluvial.deployment.changes.progress",
    "fluvial.operations.rebuild.raised_generation": "fluvial.deployment.changes.raised_generation",
    "fluvial.operations.rebuild.reach": "fluvial.deployment.changes.reach",
    "fluvial.operations.rebuild.rebuilds": "fluvial.pipelines.rebuild.planner",
    "fluvial.operations.rebuild.services": "fluvial.deployment.changes.services",
    "fluvial.operations.rebuild.stored_rows": "fluvial.deployment.changes.stored_rows",
    "fluvial.operations.resize": "fluvial.operations.apply.resize",
    "fluvial.operations.snapshots": "fluvial.deployment.snapshots",
    "fluvial.operations.stores": "fluvial.deployment.stores",
    "fluvial.own_process": "fluvial.base.own_process",
    "fluvial.plan": "fluvial.stream_apps.plan",
    "fluvial.process_share": "fluvial.base.process_share",
    "fluvial.producers.privacy": "fluvial.producers.convert.privacy",
    "fluvial.query": "fluvial.base.query",
    "fluvial.run": "fluvial.services",
    "fluvial.run.applying": "fluvial.operations.apply.run",
    "fluvial.run.catching_up": "fluvial.operations.running.catching_up",
    "fluvial.run.continuing": "fluvial.operations.apply.continuing",
    "fluvial.run.erasing": "fluvial.operations.erase.waiting",
    "fluvial.run.horizon_check": "fluvial.operations.imports.horizon_check",
    "fluvial.run.importing": "fluvial.operations.imports.importing",
    "fluvial.run.recopying": "fluvial.operations.apply.recopying",
    "fluvial.run.resizing": "fluvial.operations.apply.resize.run",
    "fluvial.run.seeding": "fluvial.pipelines.rebuild.seeding",
    "fluvial.run.table_seeding": "fluvial.operations.apply.table_seeding",
    "fluvial.run.waiting": "fluvial.operations.running.waiting",
    "fluvial.run.writing": "fluvial.operations.writing",
    "fluvial.schemas.alert_rules": "fluvial.pipelines.declare.alert_rules",
    "fluvial.schemas.avro": "fluvial.base.formats.avro.schema",
    "fluvial.schemas.catalog": "fluvial.stream_apps.plan.graph",
    "fluvial.schemas.declarations": "fluvial.pipelines.upgrade.declarations",
    "fluvial.services.faust_app": "fluvial.services.worker",
    "fluvial.serving.output": "fluvial.base.output",
    "fluvial.serving.query": "fluvial.base.query",
    "fluvial.serving.web": "fluvial.base.web",
    "fluvial.sql": "fluvial.serving.sql",
    "fluvial.storage": "fluvial.base",
    "fluvial.storage.archive": "fluvial.base.archive",
    "fluvial.storage.cassandra": "fluvial.base.cassandra",
    "fluvial.storage.cassandra_services": "fluvial.base.cassandra_services",
    "fluvial.storage.duckdb_connections": "fluvial.base.formats.duckdb_connections",
    "fluvial.storage.log": "fluvial.stream_apps.log",
    "fluvial.storage.log.versions": "fluvial.base.formats.row_versions",
    "fluvial.stream_apps.assignment": "fluvial.stream_apps.worker.assignment",
    "fluvial.stream_apps.batches": "fluvial.stream_apps.worker.batches",
    "fluvial.stream_apps.branch": "fluvial.stream_apps.worker.branch",
    "fluvial.stream_apps.bridge": "fluvial.pipelines.bridge",
    "fluvial.stream_apps.deployed_subjects": "fluvial.stream_apps.plan.deployed_subjects",
    "fluvial.stream_apps.encoding": "fluvial.stream_apps.worker.encoding",
    "fluvial.stream_apps.extensions": "fluvial.stream_apps.worker.extensions",
    "fluvial.stream_apps.file_waits": "fluvial.stream_apps.worker.file_waits",
    "fluvial.stream_apps.first_offsets": "fluvial.stream_apps.worker.first_offsets",
    "fluvial.stream_apps.gap_hint": "fluvial.stream_apps.worker.gap_hint",
    "fluvial.stream_apps.hand_over": "fluvial.stream_apps.worker.hand_over",
    "fluvial.stream_apps.import_check": "fluvial.operations.imports.event_check",
    "fluvial.stream_apps.isolation": "fluvial.stream_apps.worker.isolation",
    "fluvial.stream_apps.left_out": "fluvial.stream_apps.worker.left_out",
    "fluvial.stream_apps.loading": "fluvial.stream_apps.plan.loading",
    "fluvial.stream_apps.moved_sources": "fluvial.stream_apps.worker.moved_sources",
    "fluvial.stream_apps.operators": "fluvial.stream_apps.worker.operators",
    "fluvial.stream_apps.output": "fluvial.stream_apps.worker.output",
    "fluvial.stream_apps.partition_state": "fluvial.stream_apps.worker.partition_state",
    "fluvial.stream_apps.pipelines": "fluvial.pipelines",
    "fluvial.stream_apps.placement": "fluvial.stream_apps.worker.placement",
    "fluvial.stream_apps.publishing": "fluvial.stream_apps.worker.publishing",
    "fluvial.stream_apps.rebuilds": "fluvial.stream_apps.worker.rebuilds",
    "fluvial.stream_apps.seals": "fluvial.stream_apps.worker.seals",
    "fluvial.stream_apps.shared_state": "fluvial.stream_apps.worker.shared_state",
    "fluvial.stream_apps.shipped": "fluvial.pipelines.shipped",
    "fluvial.stream_apps.shipped_need": "fluvial.stream_apps.plan.shipped_need",
    "fluvial.stream_apps.spare_thread": "fluvial.stream_apps.worker.spare_thread",
    "fluvial.stream_apps.stage": "fluvial.stream_apps.worker.stage",
    "fluvial.stream_apps.stage_factory": "fluvial.stream_apps.worker.stage_factory",
    "fluvial.stream_apps.stage_state": "fluvial.stream_apps.worker.stage_state",
    "fluvial.stream_apps.tasks": "fluvial.stream_apps.worker.tasks",
    "fluvial.stream_apps.usage": "fluvial.stream_apps.worker.usage",
    "fluvial.stream_apps.validation": "fluvial.stream_apps.worker.validation",
    "fluvial.stream_apps.views.audit": "fluvial.operations.audit.views",
    "fluvial.stream_apps.views.audit.incomplete": "fluvial.deployment.monitoring.incomplete",
    "fluvial.stream_apps.views.declare": "fluvial.stream_apps.declare.sql",
    "fluvial.stream_apps.views.erase": "fluvial.operations.erase.views",
    "fluvial.stream_apps.views.moving": "fluvial.operations.apply.moving",
    "fluvial.stream_apps.views.plan": "fluvial.stream_apps.plan.views",
    "fluvial.stream_apps.views.querying": "fluvial.serving.sql.views",
    "fluvial.stream_apps.views.read": "fluvial.base.query.views",
    "fluvial.stream_apps.views.rebuild": "fluvial.operations.apply.views",
    "fluvial.stream_apps.views.rebuild.deletions": "fluvial.deployment.changes.views.deletions",
    "fluvial.stream_apps.views.rebuild.edits.casts": "fluvial.deployment.changes.views.edits.casts",
    "fluvial.stream_apps.views.rebuild.edits.conversion": "fluvial.deployment.changes.views.edits.conversion",
    "fluvial.stream_apps.views.rebuild.edits.counts": "fluvial.deployment.changes.views.edits.counts",
    "fluvial.stream_apps.views.rebuild.edits.declarations": "fluvial.deployment.changes.views.edits.declarations",
    "fluvial.stream_apps.views.rebuild.edits.recount": "fluvial.deployment.changes.views.edits.recount",
    "fluvial.stream_apps.views.rebuild.edits.replay": "fluvial.deployment.changes.views.edits.replay",
    "fluvial.stream_apps.views.rebuild.edits.required_columns": "fluvial.deployment.changes.views.edits.required_columns",
    "fluvial.stream_apps.views.rebuild.edits.unapplied": "fluvial.deployment.changes.views.edits.unapplied",
    "fluvial.stream_apps.views.rebuild.former_tables": "fluvial.deployment.changes.views.former_tables",
    "fluvial.stream_apps.views.rebuild.new_views": "fluvial.deployment.changes.views.new_views",
    "fluvial.stream_apps.views.rebuild.plan_versions": "fluvial.deployment.changes.views.plan_versions",
    "fluvial.stream_apps.views.rebuild.removals": "fluvial.deployment.changes.views.removals",
    "fluvial.stream_apps.views.rebuild.rewriting": "fluvial.deployment.changes.views.rewriting",
    "fluvial.stream_apps.views.rebuild.routed_inputs": "fluvial.deployment.changes.views.routed_inputs",
    "fluvial.stream_apps.views.rebuild.routed_rows": "fluvial.deployment.changes.views.routed_rows",
    "fluvial.stream_apps.views.rebuild.table_changes": "fluvial.deployment.changes.views.table_changes",
    "fluvial.stream_apps.views.rebuild.table_inputs": "fluvial.deployment.changes.views.table_inputs",
    "fluvial.stream_apps.views.rebuild.table_rows": "fluvial.deployment.changes.views.table_rows",
    "fluvial.stream_apps.views.results": "fluvial.base.results",
    "fluvial.stream_apps.views.results.read_statement": "fluvial.base.query.read_statement",
    "fluvial.stream_apps.warm_up": "fluvial.services.warm_up",
    "fluvial.stream_apps.worker_context": "fluvial.stream_apps.worker.context",
    "fluvial.stream_apps.worker_metrics": "fluvial.stream_apps.worker.metrics",
    "fluvial.tls": "fluvial.base.tls",
    "fluvial.transport": "fluvial.base.transport",
    "fluvial.transport.record_batches": "fluvial.base.formats.record_batches",
    "fluvial.web": "fluvial.base.web",
}


def find_current_name(name: str) -> str | None:
    """Return where a released module is now; None if the name is not a released path."""
    package = name
    while package and package not in CURRENT_MODULES:
        package = package.rpartition(".")[0]
    return CURRENT_MODULES[package] + name.removeprefix(package) if package else None


class ReleasedModuleImporter:
    """A finder and loader for `sys.meta_path`. It must come first: Python's own would load a moved file a second time."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        current_name = find_current_name(name)
        if current_name is None or importlib.util.find_spec(current_name) is None:
            return None
        return ModuleSpec(name, self, loader_state=current_name)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        current_name = module.__spec__.loader_state
        importlib.import_module(current_name)
        # Also the loaded modules below it: importing `query.plan` afresh would replace the function `plan` in its package.
        for name, loaded in sys.modules.copy().items():
            if f"{name}.".startswith(f"{current_name}."):
                sys.modules[module.__name__ + name.removeprefix(current_name)] = loaded
