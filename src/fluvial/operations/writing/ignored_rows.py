"""Says whether and why a table can ignore rows of an ``INSERT`` or ``DELETE``, for the warnings of `fluvial sql`."""

from fluvial.operations.writing.scripts import Delete, Insert


def may_ignore_rows(statement: Insert | Delete) -> bool:
    """Return whether the effect of a statement depends on the stored rows."""
    table = statement.table
    return isinstance(statement, Delete) or bool(
        table.identity or table.version or table.deleted or table.has_expiring_rows
    )


def explain_ignored_rows(statement: Insert | Delete) -> str:
    """Return why a table ignores rows of a statement."""
    table = statement.table
    if isinstance(statement, Delete):
        return (
            "the row has changed meanwhile, or its producer has written it to another partition than its key has; "
            "repeat the statement, or run `fluvial audit`"
        )
    if not table.primary_key:
        return f"an earlier event has the same identity ({', '.join(table.identity_columns)})"
    reasons = []
    if table.version:
        reasons.append(f"a stored or deleted row of that key has a greater version ({', '.join(table.version)})")
    if table.deleted:
        reasons.append(f"{table.deleted} is true and there is no row to delete")
    if table.retention_ms:
        reasons.append("the row of that key has expired")
    return ", or ".join(reasons)
