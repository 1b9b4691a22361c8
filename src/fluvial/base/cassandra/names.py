"""Names in CQL statements. The columns of a view can have any name."""

from cassandra import metadata

from fluvial.base.formats.quoting import quote_name

# What the rows were computed from: see `fluvial.deployment.stores`.
SINK_PROGRESS_TABLE = "store_marks"


def protect_name(name: str) -> str:
    """Return a name as an identifier, in quotes if it needs them."""
    # The driver leaves these bare. A PIVOT on a boolean makes the first two.
    if name in ("true", "false") or name.endswith("\n"):
        return quote_name(name)
    return str(metadata.protect_name(name))
