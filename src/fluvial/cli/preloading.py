"""Shortens the start of a command by loading DuckDB's SQL parser in a thread, while the command imports other modules."""

from concurrent.futures import ThreadPoolExecutor


def preload_parser() -> None:
    """Parse a trivial statement in the background. DuckDB takes a tenth of a second for its first one, without the GIL.

    An error is ignored here, because it recurs when the command parses its own SQL.
    """
    from fluvial.stream_apps.declare.sql.grammar import serialize_syntax

    pool = ThreadPoolExecutor(1, "fluvial-preload")
    pool.submit(serialize_syntax, "SELECT 1")
    pool.shutdown(wait=False)
