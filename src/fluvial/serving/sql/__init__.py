"""SQL over stored tables, views, alerts, the list of series, and archives.

DuckDB parses, plans and runs a statement in a `sandbox` process. `statements` checks what it has parsed, and `demands` reads
from its plan which rows and columns of each table are needed. The `sources` of the tables supply only those.
`database` connects these steps, and is the entry for the API, commands and the library.
"""

from fluvial.serving.sql.database import Database, Options, Result, connect
from fluvial.serving.sql.errors import (
    ForbiddenTableError,
    LimitError,
    StatementError,
    TooMuchToReadError,
    UnknownTableError,
)
from fluvial.serving.sql.sources import Permissions

__all__ = [
    "Database",
    "ForbiddenTableError",
    "LimitError",
    "Options",
    "Permissions",
    "Result",
    "StatementError",
    "TooMuchToReadError",
    "UnknownTableError",
    "connect",
]
