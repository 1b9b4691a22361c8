"""What a worker does for its disk cache: compressing, early checkpoints, backpressure, and the files of earlier processes.

The cache holds the files (segments) of tables and views. A new file is "unsent" until a checkpoint uploads it, and cannot be
evicted before. So many unsent files trigger a checkpoint, and even more make batches wait. The cache folders of stopped workers
are deleted after a while, or at once after an erasure, because they may hold erased rows.
"""

import asyncio
import gc
import logging
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.errors import LostFileError
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.app import Worker

log = logging.getLogger(__name__)

# When files that wait for their upload take these parts of the limit, a checkpoint begins, and batches wait for it.
CHECKPOINT_AT_SHARE = 0.1
BACKPRESSURE_AT_SHARE = 0.25
POLL_SECONDS = 0.05
CLEAN_SECONDS = 10.0
# The files of another worker that has stopped wait so long for its restart.
RESTART_SECONDS = 300.0
_FILES_STAY = "unused files stay in the cache of views for now"
_NO_UPLOAD = "cannot upload files, so the cache cannot evict them"
_NO_COMPRESSING = "files of views are packed only when a batch needs their room"


class CacheTasks:
    """Keeps the disk cache within its limit, from the worker's event loop."""

    def __init__(self, worker: Worker) -> None:
        settings = worker.context.factory.settings
        self._context = worker.context
        self._checkpoints = worker.checkpoints
        self._threads = worker.path.threads
        self._cache = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb).cache
        tasks = worker.context.tasks
        self._checkpoint = tasks.add_trigger("uploads", POLL_SECONDS, self._write_checkpoints, _NO_UPLOAD)
        self._compressing = tasks.add_trigger("packing", POLL_SECONDS, self._compress_ahead, _NO_COMPRESSING)
        # The total bytes of unsent files that had been added before the last early checkpoint. Files that this checkpoint has not
        # uploaded would not be uploaded by another one, so they trigger none.
        self._offered_bytes = 0
        self._is_upload_failing = False
        self._was_assigned = False
        self._erasures = 0
        self._abandoned_since: dict[Path, float] = {}
        if settings.view_cache_dir:  # nobody expects rows to stay among the temporary files
            self._cache.folder.make_persistent()
        tasks.repeat("cache", CLEAN_SECONDS, self.clean, _FILES_STAY)

    async def on_assigned(self) -> None:
        """Delete the files of earlier processes that the first partitions have not taken."""
        if self._was_assigned:
            return
        self._was_assigned = True
        at_exit = await self._context.app.add_async_context(AsyncExitStack())
        at_exit.callback(self._cache.save)
        self._cache.folder.release_leftovers()
        with Housekeeping(log, _FILES_STAY).attempt():
            await asyncio.to_thread(self._remove_abandoned, 0.0)

    async def clean(self) -> None:
        """Drop the copies of removed segments, and the files of workers that have not come back."""
        await asyncio.to_thread(self._cache.evict)
        if self._was_assigned:
            await self._clean_other_folders()

    async def _clean_other_folders(self) -> None:
        erasures = sum(branch.operator.erasures for stage in self._context.stages.values() for branch in stage.branches)
        has_erased = erasures != self._erasures
        if has_erased:
            gc.collect()  # a dropped partition in a reference cycle would keep its files
        await asyncio.to_thread(self._remove_abandoned, 0.0 if has_erased else RESTART_SECONDS)
        self._erasures = erasures

    def _remove_abandoned(self, min_seconds: float) -> None:
        folder = self._cache.folder
        now = self._context.clients.clock()
        self._abandoned_since = {path: self._abandoned_since.get(path, now) for path in folder.list_abandoned()}
        folder.remove_abandoned(path for path, since in self._abandoned_since.items() if now - since >= min_seconds)

    def _exceeds(self, share: float) -> bool:
        unsent = self._cache.unsent
        return min(unsent.size_bytes, unsent.added_bytes - self._offered_bytes) > share * self._cache.limit_bytes

    def on_batch(self) -> None:
        """Begin to compress files. If many wait for their upload, begin a checkpoint, whatever CPU time that takes."""
        if self._cache.can_compress_ahead and self._context.clients.has_parallel_threads:
            self._compressing.fire()
        if self._exceeds(CHECKPOINT_AT_SHARE):
            self._checkpoint.fire()

    async def _compress_ahead(self) -> None:
        # In the threads of the batches, whose pauses it fills. A third thread would mostly interrupt them.
        while await self._threads.run(self._cache.compress_ahead):
            pass
        if any(state.lock.locked() for state in self._context.list_states()):  # a large merge fills the tier many times
            self.on_batch()

    async def wait_for_room(self) -> None:
        """Wait while too many files cannot be evicted. The caller must hold no lock that a checkpoint needs."""
        app = self._context.app
        is_reported = False
        with ExitStack() as waits:
            while self._exceeds(BACKPRESSURE_AT_SHARE) and app.flow_control.is_active() and app.failure is None:
                self._checkpoint.fire()
                if self._is_upload_failing and not is_reported:
                    is_reported = True
                    waits.enter_context(app.expected_wait("the cache of views is full until its files are uploaded"))
                # A stalled batch, for which the checkpoint waits, must still be noticed.
                if not any(state.lock.locked() for state in self._context.list_states()):
                    app.advancing_topics.update(self._context.factory.partitions)
                await asyncio.sleep(POLL_SECONDS)

    async def _write_checkpoints(self) -> None:
        if not self._exceeds(CHECKPOINT_AT_SHARE) or not self._context.app.flow_control.is_active():
            return
        added_bytes = self._cache.unsent.added_bytes
        try:
            await self._checkpoints.write_each(self._context.list_states())
        except LostFileError as error:
            await asyncio.shield(self._context.app.fail_stop(error))  # stopping the app cancels this task
        except Exception:
            self._is_upload_failing = True
            raise
        else:
            self._is_upload_failing = False
            self._offered_bytes = added_bytes

    def collect_metrics(self) -> Iterator[MetricFamily]:
        """Yield the sizes and misses of the cache."""
        cache = self._cache
        sizes: dict[tuple[str, ...], float] = {
            ("decoded",): cache.recent.size_bytes + cache.frequent.size_bytes,
            ("unsent",): cache.unsent.size_bytes,
            ("uploaded",): cache.uploaded.size_bytes,
        }
        yield MetricFamily(metrics.CACHE_BYTES, sizes)
        yield MetricFamily(metrics.CACHE_LIMIT, {(): cache.limit_bytes})
        yield MetricFamily(metrics.CACHE_MISSES, {(): cache.misses})
        yield MetricFamily(metrics.CACHE_FETCHED, {(): cache.fetched_bytes})
