"""Refuses generations whose rows ScyllaDB would reject.

The version of a row is stored as its write timestamp. Read as microseconds, each generation adds 204 days. By default, ScyllaDB
rejects a timestamp that is more than three days ahead. In 2027, that begins at about generation 102. Cassandra has no such limit.
"""

from fluvial.base.cassandra import DRIVER_ERRORS, CassandraError, connected
from fluvial.base.formats.row_versions import generation_of
from fluvial.errors import SettingsError
from fluvial.settings import CassandraSettings

# A part of the message with which ScyllaDB rejects such a write.
FUTURE_TIMESTAMP = "days into the future"
FUTURE_TIMESTAMP_HINT = "set `restrict_future_timestamp: false` on all nodes of ScyllaDB"

_MAX_AHEAD_SECONDS = 3 * 86_400
_QUERY = "SELECT value FROM system.config WHERE name = 'restrict_future_timestamp'"


def require_writable_generation(cassandra: CassandraSettings, generation: int, subject: str) -> None:
    """Check a generation before any row gets it. Only a generation that is too far ahead needs a query of the server.

    ``subject`` says in the error what would get the generation.

    Raises:
        SettingsError: the server is known to reject its rows or deletions.
    """
    max_generation = generation_of(int(1e6 * (cassandra.clients.wall_clock() + _MAX_AHEAD_SECONDS))) - 1
    if generation > max_generation and _restricts_timestamps(cassandra):
        raise SettingsError(
            f"{subject} needs generation {generation}, but ScyllaDB only accepts the write timestamps of those up to "
            f"{max_generation}",
            hint=f"{FUTURE_TIMESTAMP_HINT}, or lower worker.generation if no worker has used its value yet",
        )


def _restricts_timestamps(cassandra: CassandraSettings) -> bool:
    """Return whether the server is known to reject future timestamps. Only ScyllaDB has the queried table.

    If the answer is unknown, a sink still stops at the first rejected row.
    """
    try:
        with connected(cassandra, "read") as session:
            return any(row.value == "true" for row in session.execute(_QUERY))
    except (CassandraError, *DRIVER_ERRORS):
        return False
