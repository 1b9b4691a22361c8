"""Lets a batch wait for a file while the storage is unavailable.

Tables and views fetch their stored files in the middle of a batch, and cannot go on without them. So the worker's thread retries,
until it has the file, the file proves to be lost, or a rebalance or a stop needs the batch to end.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

from fluvial.base.transport.app import BatchApp
from fluvial.errors import LostFileError, StorageUnavailableError
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
ATTEMPTS_PER_WARNING = 30
# The partition's next owner may have removed the file. Then this worker will soon notice that it has lost the partition.
LOST_FILE_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class BatchFileWaiter:
    """Fetches files for a worker's thread. ``note_progress`` keeps the wait from counting as a stall, and may raise to end it."""

    app: BatchApp
    note_progress: Callable[[], None]
    sleep: Callable[[float], None]

    def report_progress(self) -> None:
        """Note that the batch is not stalled."""
        self.note_progress()

    def fetch(self, file: StoredFile) -> bytes:
        """Return the content of a file.

        Raises:
            PartitionDroppedError: it is not available, and a rebalance or a stop waits for the batch.
            LostFileError: it is missing or damaged.
        """
        outages = 0
        losses = 0
        with ExitStack() as waits:
            while True:
                try:
                    return file.fetch()
                except LostFileError:
                    self._require_partition()
                    losses += 1
                    if losses == LOST_FILE_ATTEMPTS:
                        raise
                except StorageUnavailableError as error:
                    self._require_partition()
                    if not outages:
                        waits.enter_context(self.app.expected_wait("the files of tables and views are unavailable"))
                    if outages % ATTEMPTS_PER_WARNING == 0:
                        log.warning("%s: retrying", error)
                    outages += 1
                self.sleep(RETRY_SECONDS)
                self._require_partition()

    def _require_partition(self) -> None:
        if self.app.should_stop or not self.app.flow_control.is_active():
            raise PartitionDroppedError
        self.note_progress()
