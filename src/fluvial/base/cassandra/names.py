"""Names in CQL statements. The columns of a view can have any name."""

from cassandra import metadata

from fluvial.base.formats.quoting import quote_name

# The table in which sinks note how far they have written, so that a loss of rows in Cassandra or Kafka can be noticed.
SINK_PROGRESS_TABLE = "store_marks"


def protect_name(name: str) -> str:
    """Return a name as an identifier, in quotes if it needs them."""
    # The driver would not quote these names. A PIVOT on a boolean makes columns named true and false.
    if name in ("true", "false") or name.endswith("\n"):
        return quote_name(name)
    return str(metadata.protect_name(name))
