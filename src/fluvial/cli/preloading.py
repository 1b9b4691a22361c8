"""Loads the SQL parser in a thread, while a command imports other modules. An error recurs where the command parses."""

from concurrent.futures import ThreadPoolExecutor


def preload_parser() -> None:
    """DuckDB takes a tenth of a second for its first statement, and needs no GIL for that."""
    from fluvial.stream_apps.declare.sql.grammar import serialize_syntax

    pool = ThreadPoolExecutor(1, "fluvial-preload")
    pool.submit(serialize_syntax, "SELECT 1")
    pool.shutdown(wait=False)
