"""Keeps the grants of a table while it does not exist, because Cassandra cannot: before its creation, and while it is replaced.

They are recorded in the deployment topic, so that `fluvial apply` makes them, even if an earlier command was killed.
All functions block, and raise `FluvialError` or the errors of the driver.
"""

import logging
import re
from collections.abc import Mapping, Sequence

from cassandra import InvalidRequest, Unauthorized

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.quoting import quote_name
from fluvial.base.transport.deployment import open_worker_records
from fluvial.deployment.provision.tables import DDL_SECONDS, CqlSession, stored_table
from fluvial.errors import ProvisioningError
from fluvial.settings import Settings

log = logging.getLogger(__name__)

# The roles with each permission, by table.
PendingGrants = Mapping[str, Mapping[str, Sequence[str]]]

# A server without logins, or without an authorizer, has no grants.
_NO_AUTHORIZER = re.compile(r"anonymous|not supported by|unsupported", re.IGNORECASE)


def list_permissions(session: CqlSession, keyspace: str, table: str | None, role: str) -> set[str]:
    """Return the permissions of a role on a table, or on the keyspace if ``table`` is None, including inherited ones."""
    resource = f"KEYSPACE {keyspace}" if table is None else f"TABLE {keyspace}.{protect_name(table)}"
    rows = session.execute(f"LIST ALL PERMISSIONS ON {resource} OF {quote_name(role)}", timeout=DDL_SECONDS)
    return {row.permission for row in rows}


def list_grants(session: CqlSession, keyspace: str, table: str) -> dict[str, list[str]]:
    """Return the roles that have each permission on a table itself, and not through its keyspace.

    Raises:
        Unauthorized: the user may not see the permissions of other roles.
    """
    try:
        rows = session.execute(
            f"LIST ALL PERMISSIONS ON TABLE {keyspace}.{protect_name(table)} NORECURSIVE", timeout=DDL_SECONDS
        )
    except DRIVER_ERRORS as error:
        if _NO_AUTHORIZER.search(str(error)):
            return {}
        raise
    roles_by_permission: dict[str, list[str]] = {}
    for row in rows:
        roles_by_permission.setdefault(row.permission, []).append(row.role)
    return roles_by_permission


def record_grants(settings: Settings, session: CqlSession, table: str) -> None:
    """Remember the grants of a table that is about to be dropped."""
    try:
        grants = list_grants(session, settings.cassandra.keyspace, table)
    except Unauthorized as error:
        # The roles may have their permissions on the keyspace, so this is no reason to refuse the change.
        log.warning(
            "table %s is replaced, and loses any grants of its own, because Cassandra's user may not list them (%s). "
            "Grant them again, for example with `fluvial init --rights create`. To keep them, give it DESCRIBE ON ALL ROLES",
            table,
            error,
        )
        return
    add_pending_grants(settings, {table: grants})


def add_pending_grants(settings: Settings, further: PendingGrants) -> None:
    """Record grants that `restore_grants` will make."""
    if not any(further.values()):
        return
    pending = {table: dict(grants) for table, grants in read_pending_grants(settings).items()}
    for table, grants in further.items():
        for permission, roles in grants.items():
            recorded = pending.setdefault(table, {})
            recorded[permission] = sorted({*recorded.get(permission, ()), *roles})
    _write_pending_grants(settings, pending)


def read_pending_grants(settings: Settings) -> PendingGrants:
    """Return the recorded grants that have not been restored yet."""
    record = open_worker_records(settings).read_newest(_name_record(settings))
    return dict(record["tables"]) if record else {}


def restore_grants(settings: Settings, session: CqlSession, pending: PendingGrants) -> None:
    """Repeat all ``pending`` grants, and clear their record. Missing tables are skipped, because they are no longer declared."""
    if not pending:
        return
    keyspace = settings.cassandra.keyspace
    for table, grants in pending.items():
        if stored_table(session, keyspace, table) is not None:
            for permission, roles in grants.items():
                for role in roles:
                    _grant(session, permission, f"{keyspace}.{protect_name(table)}", role)
    _write_pending_grants(settings, {})


def _grant(session: CqlSession, permission: str, table: str, role: str) -> None:
    # CQL cannot bind any of these. Cassandra itself has named the permission.
    statement = f"GRANT {permission} ON TABLE {table} TO {quote_name(role)}"
    try:
        session.execute(statement, timeout=DDL_SECONDS)
    except InvalidRequest as error:  # the role was dropped since
        log.warning("cannot repeat `%s`: %s", statement, error)
    except Unauthorized as error:
        raise ProvisioningError(
            f"cannot run `{statement}` for the new table: {error}",
            hint="run `fluvial apply` again, as a role with AUTHORIZE on that table",
        ) from None


def _write_pending_grants(settings: Settings, pending: PendingGrants) -> None:
    open_worker_records(settings).write_fenced({_name_record(settings): {"tables": pending}})


def _name_record(settings: Settings) -> str:
    return f"table-grants|{settings.cassandra.keyspace}"
