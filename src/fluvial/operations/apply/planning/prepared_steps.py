"""The tables and views that `fluvial init` has prepared beside running workers, which only follow `fluvial apply`.

Once their schemas and tables exist, no comparison shows that they are new or edited. So `init` notes them, and the note holds
until the next revision, or until these workers have ended. The functions block, and raise `TransportError`.
"""

from collections.abc import Collection

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import open_worker_records, read_deployment
from fluvial.deployment.provision import ProvisioningReport
from fluvial.operations.apply.planning.changes import Change
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

_KEY = "prepared-steps"


def note_prepared_steps(settings: Settings, catalog: Catalog, report: ProvisioningReport) -> None:
    """Record the tables and views for which provisioning has created something."""
    created = {(finding.kind, finding.name) for finding in report.findings if finding.state == "created"}
    names = {name for name, table in catalog.tables.items() if ("subject", f"{table.topic}-value") in created}
    names |= {view.name for view in catalog.views if ("table", view.name) in created}
    if names and (members := _list_workers(settings)):
        names |= _read_prepared_steps(settings)
        note = {"names": sorted(names), "revision": read_deployment(settings).revision, "members": sorted(members)}
        open_worker_records(settings).write_fenced({_KEY: note})


def plan_prepared_steps(settings: Settings, catalog: Catalog, changed_names: Collection[str]) -> list[Change]:
    """Return a change for each of them that is still declared, and has no other change."""
    if not catalog.tables:
        return []
    declared_names = {*catalog.tables, *(view.name for view in catalog.views)}
    reason = "`fluvial init` has prepared it, but the running workers do not know that"
    return [
        Change(name, "alter", 0, (reason,), ("let the workers and sinks follow its declaration",))
        for name in sorted(_read_prepared_steps(settings) & declared_names)
        if name not in changed_names
    ]


def _read_prepared_steps(settings: Settings) -> set[str]:
    note = open_worker_records(settings).read_newest(_KEY)
    if not note or note["revision"] != read_deployment(settings).revision:
        return set()
    return set() if _list_workers(settings).isdisjoint(note["members"]) else set(note["names"])


def _list_workers(settings: Settings) -> set[str]:
    """Return their ids in the group, which a restart changes."""
    return set(KafkaAdmin.connect(settings.kafka).describe_group(settings.worker.group).members)
