"""Stops a worker's partitions at a seal, and writes their last checkpoints.

Processing a batch with a seal raises `SealedError`. While a partition is stopped, the worker reports an expected wait, so that it
does not count as stalled.
"""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from fluvial.errors import FluvialError
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.seals import SealedError
from fluvial.stream_apps.worker.tasks.checkpoint_writer import CheckpointWriter

log = logging.getLogger(__name__)


class SealedPartitions:
    """Keeps sealed partitions stopped until the next assignment, after which the worker reads their dropped batches again.

    ``is_waiting`` says whether any partition is stopped.
    """

    def __init__(self, context: WorkerContext, checkpoints: CheckpointWriter) -> None:
        self._context = context
        self._checkpoints = checkpoints
        self._wait = ExitStack()
        self.is_waiting = False

    @contextmanager
    def stopping(self, state: PartitionState) -> Iterator[None]:
        """If the block raises `SealedError`, make the worker drop the partition's further batches. The caller has its lock."""
        try:
            yield
        except SealedError as error:
            state.is_revoked = True
            state.seal = error.seal.number
            if not self.is_waiting:
                self.is_waiting = True
                self._wait.enter_context(self._context.app.expected_wait(f"{error.message}; {error.hint}"))
            raise

    async def hand_over(self, state: PartitionState) -> None:
        """Write the checkpoint of a stopped partition, so that the resize need not repeat its work."""
        async with state.checkpointing:
            state.checkpointed = -1
        try:
            await self._checkpoints.write_each([state])
        except FluvialError as error:
            log.warning("%s[%d] has no checkpoint at its seal: %s", *state.tp, error)

    def resume(self) -> None:
        """End the wait, at an assignment."""
        self._wait.close()
        self.is_waiting = False
