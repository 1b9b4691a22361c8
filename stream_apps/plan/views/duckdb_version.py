"""The version of DuckDB, as part of a view's digest.

To remove a row from a total, a view evaluates the row's expressions again. Even a patch release can give other values, as with
new time zone rules, and the removal would then change the wrong group. So a state belongs to one version. Checkpoints and
the record of rebuilds store it with the digest, such as ``3b4ea414373efac6+duckdb-2.0.2``.

A state that has results of expired events cannot be computed again, so `fluvial apply` keeps it, and only gives it the digest of
the installed version.
"""

from fluvial.errors import CheckpointError

_SEPARATOR = "+duckdb-"
# The version that a digest without one stands for. It stays the same when the required version of DuckDB changes.
_IMPLIED_VERSION = "2.0.1"


def add_duckdb_version(plan_digest: str) -> str:
    """Return the digest of a plan that the installed DuckDB runs."""
    import duckdb

    return plan_digest if duckdb.__version__ == _IMPLIED_VERSION else f"{plan_digest}{_SEPARATOR}{duckdb.__version__}"


def with_installed_duckdb(stored_digest: str) -> str:
    """Return the digest that the same plan has with the installed DuckDB."""
    return add_duckdb_version(stored_digest.partition(_SEPARATOR)[0])


def describe_duckdb_change(stored_digest: str, own_digest: str) -> str | None:
    """Return the problem and its remedy if two digests of a view have different versions."""
    stored_version = _read_version(stored_digest)
    own_version = _read_version(own_digest)
    if stored_version == own_version:
        return None
    return (
        f"it was computed with DuckDB {stored_version}, but {own_version} is installed; "
        f"`pip install duckdb=={stored_version}` keeps its state"
    )


def require_same_duckdb(view_name: str, stored_digest: str, own_digest: str) -> None:
    """Raise a `CheckpointError` if two digests of a view have different versions."""
    if change := describe_duckdb_change(stored_digest, own_digest):
        raise CheckpointError(
            f"cannot continue view {view_name}: {change}",
            hint="to change DuckDB instead, run `fluvial apply`",
        )


def _read_version(digest: str) -> str:
    return digest.partition(_SEPARATOR)[2] or _IMPLIED_VERSION
