"""The errors of SQL statements. All derive from `fluvial.base.query.QueryError`."""

from fluvial.base.query.plan import QueryError, QueryTooLargeError


class StatementError(QueryError):
    """A statement is invalid, does more than read, or fails on its data.

    ``position`` is the index of the cause in its text, if that is known.
    """

    def __init__(self, message: str, *, hint: str = "", position: int | None = None) -> None:
        super().__init__(message, hint=hint)
        self.position = position
        # The message without line and column.
        self.problem = message


class NotUnderstoodError(StatementError):
    """DuckDB cannot parse a statement, or does not know a name in it. Nothing has been read."""


class UnknownTableError(StatementError):
    """A statement names a table that does not exist."""


class ForbiddenTableError(StatementError):
    """A statement names a table that the caller may not read."""


class LimitError(QueryTooLargeError):
    """A statement has exceeded its time or memory, or was cancelled."""


class TooMuchToReadError(QueryTooLargeError):
    """A statement would read more rows than it may. With ``sufficient`` as its limit, it runs."""

    def __init__(self, message: str, *, hint: str, sufficient: int) -> None:
        super().__init__(message, hint=hint)
        self.sufficient = sufficient
