"""Leases on files: records in every partition of the checkpoint topic, with a time until which no file is removed.

Workers remove the files that no checkpoint has needed for some minutes. A command that reads a checkpoint for longer holds such a
lease. It is unrelated to the lease that lets one command at a time change a deployment.
"""

import asyncio
import logging
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

from fluvial.base.transport.publisher import ProducerRecord, open_publisher
from fluvial.errors import FluvialError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.index import StoredRecord

log = logging.getLogger(__name__)

# The clocks of two machines may differ by up to `LEASE_SECONDS` minus `RENEWAL_SECONDS`.
LEASE_SECONDS = 300.0
RENEWAL_SECONDS = 60.0
WRITE_SECONDS = 30.0
_KEY_PREFIX = b"@lease|of-"


def is_lease(key: bytes) -> bool:
    """Return whether a key of the checkpoint topic is that of a lease."""
    return key.startswith(_KEY_PREFIX)


def has_expired(lease: StoredRecord, now: float) -> bool:
    """Return whether the holder of a lease has ended without deleting it. ``now`` is in seconds since 1970."""
    return not lease.value or not lease.value.isdigit() or int(lease.value) < now


@contextmanager
def hold_lease(kafka: KafkaSettings, topic: str, partitions: int) -> Iterator[None]:
    """Hold a lease during a block. A thread renews it, because the block may compute for long."""
    key = _KEY_PREFIX + uuid.uuid4().hex.encode()
    has_begun = threading.Event()
    has_ended = threading.Event()

    async def write(value: bytes | None) -> None:
        records = [ProducerRecord(key, value, partition=partition) for partition in range(partitions)]
        try:
            async with open_publisher(kafka, timeout_seconds=WRITE_SECONDS) as publisher:
                await (await publisher.publish_records(topic, records))
        except FluvialError as error:
            log.warning("workers may remove files that this command reads for more than some minutes: %s", error)
        finally:
            has_begun.set()

    def renew() -> None:
        while not has_ended.is_set():
            asyncio.run(write(str(int(kafka.clients.wall_clock() + LEASE_SECONDS)).encode()))
            has_ended.wait(RENEWAL_SECONDS)
        asyncio.run(write(None))

    thread = threading.Thread(target=renew, name="fluvial-lease", daemon=True)
    thread.start()
    try:
        has_begun.wait()
        yield
    finally:
        has_ended.set()
        thread.join()
