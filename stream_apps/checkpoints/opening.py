"""Opens the checkpoints and files of a deployment from its settings. All functions contact Kafka, and raise `FluvialError`.

Commands also use it to keep files from being removed while they read, and to remove unused files at once. A "lease" here is a
record that makes workers postpone the removal of files.
"""

import asyncio
import hashlib
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

from fluvial.base.archive.locations import open_file_client
from fluvial.base.transport.admin import KafkaAdmin, count_partitions
from fluvial.base.transport.publisher import open_publisher
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.leases import hold_lease
from fluvial.stream_apps.checkpoints.removal import GRACE_SECONDS
from fluvial.stream_apps.checkpoints.storage import FileStorage, escape_name
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import LISTS, read_list


def open_checkpoints(settings: Settings) -> CheckpointStore:
    """Return the checkpoints of the worker group, without contacting the storage."""
    topic = _name_topic(settings)
    admin = KafkaAdmin.connect(settings.kafka)
    partitions = admin.partition_counts([topic])[topic]
    return CheckpointStore(settings.kafka, topic, partitions, storage=open_storage(settings, admin))


def open_checkpoints_for_writing(settings: Settings) -> CheckpointStore:
    """Return the group's checkpoints. Refuse a storage that is not the deployment's, is an outdated copy, or is not writable."""
    store = open_checkpoints(settings)
    store.check_storage()
    if store.storage is not None:
        store.storage.probe()
    return store


def open_storage(settings: Settings, admin: KafkaAdmin) -> FileStorage | None:
    """Return the folder of the deployment in ``storage.url``; None without that setting."""
    url = settings.storage.url
    if url is None:
        return None
    topic = _name_topic(settings)
    shape = admin.topic_shapes([topic]).get(topic)  # `fluvial plan` also runs without the topic
    # Brokers without ids of topics report none, or zeros in base64.
    identity = (shape.id if shape else "").strip("A") or admin.metadata().cluster_id
    digest = hashlib.blake2b(f"{identity} {topic}".encode(), digest_size=6).hexdigest()
    group = settings.kafka.topic(settings.worker.group)
    return FileStorage(url, open_file_client(settings.clients, url), f"{escape_name(group)}/{digest}")


def choose_grace_seconds(settings: Settings) -> float:
    """Return how long workers keep unused files: much longer than any statement runs."""
    return max(GRACE_SECONDS, 2 * settings.sql.timeout_seconds)


def lease_files(settings: Settings) -> AbstractContextManager[None]:
    """Return a context that keeps the files of all checkpoints that are loaded in it."""
    topic = _name_topic(settings)
    partitions = count_partitions(settings.kafka, topic)
    return hold_lease(settings.kafka, topic, partitions) if partitions else nullcontext()


async def remove_unused_files(settings: Settings, offsets: Mapping[tuple[str, int], int] | None = None) -> list[str]:
    """Remove unused files at once. Return the files that had to stay, and the folders of the lists that are behind.

    A file stays if a lease or a damaged link keeps it. A list is behind if it has not reached its offset in ``offsets``, which
    are by table and partition.
    """
    store = await asyncio.to_thread(open_checkpoints, settings)
    await asyncio.to_thread(store.check_storage)
    outdated_lists = []
    if store.storage is not None:
        for (name, partition), offset in (offsets or {}).items():
            folder = store.storage.table_folder(name, partition)
            table = await asyncio.to_thread(read_list, store.storage, folder)
            if table is not None and table.component["next_offset"] < offset:
                outdated_lists.append(f"{folder}/{LISTS}")
    async with open_publisher(settings.kafka) as publisher:
        return outdated_lists + await store.remover.purge(publisher)


def _name_topic(settings: Settings) -> str:
    return settings.kafka.topic(checkpoint_topic(settings.worker.group))
