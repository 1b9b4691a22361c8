"""Reads the keys of views with plain CQL, again and again, while a test changes them."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event

from cassandra import InvalidRequest, ReadFailure
from cassandra.cluster import NoHostAvailable

from fluvial.base.cassandra import connected

PAUSE_SECONDS = 0.25


@contextmanager
def watching_keys(cassandra, views, observe):
    """Pass the key of each row to ``observe``, by view: first, last, and meanwhile in a thread. Missing tables are left out."""
    is_over = Event()

    def read_keys():
        keys = {}
        for view in views:
            columns = ", ".join(f'"{name}"' for name in view.unique_key)
            with suppress(
                InvalidRequest, ReadFailure, NoHostAvailable
            ):  # the last two if it is dropped during the read
                keys[view.name] = list(
                    map(tuple, session.execute(f'SELECT {columns} FROM "{cassandra.keyspace}"."{view.name}"'))
                )
        observe(keys)

    def keep_reading():
        while not is_over.wait(PAUSE_SECONDS):
            read_keys()

    with connected(cassandra, "read") as session, ThreadPoolExecutor(1) as pool:
        read_keys()
        reading = pool.submit(keep_reading)
        try:
            yield
        finally:
            is_over.set()
        reading.result()
        read_keys()
