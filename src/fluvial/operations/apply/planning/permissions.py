"""Finds the permissions that workers and sinks lack for a change. A service that lacks one stops, with all its views.

Nothing records which users the services have, so they are recognised by their other permissions. If the user of the command
may not list permissions, nothing is found. All functions block, and raise `FluvialError` if a server does not answer.
"""

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from cassandra import InvalidRequest, Unauthorized

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.cassandra.names import SINK_PROGRESS_TABLE
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.deployment.provision.service_acls import MissingPermission, find_unusable_topics, request_acls
from fluvial.deployment.provision.table_grants import list_grants, list_permissions, read_pending_grants
from fluvial.deployment.provision.tables import CqlSession, TableDefinitions
from fluvial.errors import ProvisioningError
from fluvial.operations.apply.changes import ChangePlan
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

_REMEDY = "run `fluvial init --rights create`, or grant what `--rights show` lists"


def require_service_permissions(settings: Settings, catalog: Catalog, plan: ChangePlan) -> None:
    """Raise a `ProvisioningError` if a plan would stop running services. If none are running, only warn."""
    missing = list_missing_permissions(settings, catalog, plan)
    groups = {"worker": settings.worker.group, "sink": settings.sink.group}
    for service in sorted({one.service for one in missing}):
        if KafkaAdmin.connect(settings.kafka).describe_group(groups[service]).members:
            raise ProvisioningError(
                f"the running services could not follow, so nothing was changed: {_describe(missing)}",
                hint=f"{_REMEDY}; then repeat this command",
            )
    warn_of_missing_permissions(missing)


def warn_of_missing_permissions(missing: Sequence[MissingPermission]) -> None:
    """Log the missing permissions with the remedy."""
    if missing:
        log.warning("%s; %s", _describe(missing), _REMEDY)


def list_missing_permissions(settings: Settings, catalog: Catalog, plan: ChangePlan) -> list[MissingPermission]:
    """Return what workers and sinks would lack after a plan."""
    changed_names = {change.name for change in plan.changes if change.action not in ("remove", "resize")}
    if not changed_names:  # a resize checks its own topics
        return []
    catalog = catalog.with_division(plan.deployment.division)
    catalog = catalog.with_versions({name: rebuild.digest for name, rebuild in plan.deployment.rebuilds.items()})
    missing: list[MissingPermission] = []
    with suppress(KafkaRequestError):
        missing += find_unusable_topics(settings, catalog, request_acls(KafkaAdmin.connect(settings.kafka)))
    if settings.cassandra.username is not None:
        # `fluvial apply` itself makes the recorded grants of a table that it creates or replaces.
        tables = (changed_names & catalog.results.keys()) - read_pending_grants(settings).keys()
        with (
            cassandra_errors(),
            connected(settings.cassandra, "read") as session,
            suppress(InvalidRequest, Unauthorized),
        ):
            missing += _find_unwritable_tables(session, settings.cassandra.keyspace, tables)
    return missing


def _find_unwritable_tables(session: CqlSession, keyspace: str, tables: Collection[str]) -> Iterator[MissingPermission]:
    # All sinks write to this table, so its grants show their roles. The role that has created the table has every permission on
    # it.
    grants = list_grants(session, keyspace, SINK_PROGRESS_TABLE)
    sink_roles = sorted(set(grants.get("MODIFY", ())).difference(grants.get("AUTHORIZE", ())))
    definitions = TableDefinitions(session, keyspace)
    for table in sorted(tables) if sink_roles else ():
        resource = table if definitions.find(table) else None
        if not any("MODIFY" in list_permissions(session, keyspace, resource, role) for role in sink_roles):
            yield MissingPermission("sink", f"role {sink_roles[0]}", f"MODIFY for table {table}")


def _describe(missing: Sequence[MissingPermission]) -> str:
    permissions_by_user = defaultdict(list)
    for one in missing:
        permissions_by_user[one.user].append(one.permission)
    return ", ".join(
        f"{user} lacks the permission {first}" + (f" and {len(others)} more" if others else "")
        for user, (first, *others) in permissions_by_user.items()
    )
