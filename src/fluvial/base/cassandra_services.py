"""Recognises by their addresses the managed Cassandra services that fluvial cannot use.

The module is outside the package `cassandra`, because that imports the driver, which is slow.
"""

import re

# Services with Cassandra's protocol that cannot be used, by their addresses.
_UNSUPPORTED = {
    re.compile(r"cassandra(-fips)?\.[a-z0-9-]+\.(amazonaws\.com(\.cn)?|api\.aws)"): (
        "Amazon Keyspaces rejects write timestamps that differ from the current time, but fluvial's are offsets"
    ),
    re.compile(r".+\.cassandra\.cosmos(db)?\.azure\.[a-z]+"): (
        "Azure Cosmos DB needs tables with cell-level timestamps, which `fluvial init` does not create"
    ),
}


def unsupported_service(contact_points: str) -> str | None:
    """Return why the managed service at these addresses cannot be used, None if nothing is known against it."""
    hosts = [host.strip().lower() for host in contact_points.split(",")]
    return next((why for name, why in _UNSUPPORTED.items() if any(map(name.fullmatch, hosts))), None)
