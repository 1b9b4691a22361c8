"""Keeps the *erasure number* in three places, so that it outlives the loss of any two: Kafka, the storage and Cassandra.

A restore compares it with the number of a snapshot or backup, to tell whether it would bring an erased id back. All functions
block.
"""

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.transport.messages import write_records
from fluvial.deployment.snapshots.capture import ERASURE_KEY, read_erasure_number
from fluvial.deployment.stores.sink_progress import read_stored_erasure_number, store_erasure_number
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage

# This folder of the storage has one file, named after the number.
_FOLDER = "_erasures"


def read_folder_erasure(storage: FileStorage | None) -> int:
    """Return the number in the folder of a deployment, or 0."""
    paths = storage.list_sizes(f"{storage.root}/{_FOLDER}") if storage else ()
    names = [path.rpartition("/")[2] for path in paths]
    return max((int(name) for name in names if name.isdecimal()), default=0)


def read_cassandra_erasure(settings: Settings) -> int:
    """Return the number in the keyspace, or 0."""
    with cassandra_errors(), connected(settings.cassandra, "write") as session:
        return read_stored_erasure_number(session, settings.cassandra.keyspace, settings.worker.group)


def spread_erasure_number(settings: Settings, least_number: int = 0) -> None:
    """Store in Kafka, the storage and Cassandra the greatest number that any of them has, but at least ``least_number``."""
    store = open_checkpoints(settings)
    storage = store.storage
    if storage is None:
        return
    in_kafka = read_erasure_number(settings, store)
    in_folder = read_folder_erasure(storage)
    in_cassandra = read_cassandra_erasure(settings)
    number = max(least_number, in_kafka, in_folder, in_cassandra)
    if in_kafka < number:
        write_records(settings.kafka, store.topic, {ERASURE_KEY: b"%d" % number}, 0)
    if in_folder < number:
        storage.put(f"{storage.root}/{_FOLDER}/{number}", b"fluvial\n")
        storage.delete(f"{storage.root}/{_FOLDER}/{in_folder}")
    if in_cassandra < number:
        with cassandra_errors(), connected(settings.cassandra, "write") as session:
            store_erasure_number(session, settings.cassandra.keyspace, settings.worker.group, number)
