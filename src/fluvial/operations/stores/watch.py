"""The part of a sink that looks for losses and stores marks, before its first row and then regularly."""

import asyncio
import logging
import threading
import time
from collections.abc import Iterator

from fluvial.diagnostics import metrics
from fluvial.diagnostics.metrics import MetricFamily
from fluvial.errors import FluvialError
from fluvial.operations.stores.losses import Loss, StoreCheck, StoreLostError, describe_losses, require_same_log
from fluvial.storage.cassandra.names import MARKS_TABLE
from fluvial.transport.app import BatchApp
from fluvial.transport.deployment import APPLY_HINT

log = logging.getLogger(__name__)

CHECK_SECONDS = 20.0
# A check of many tables would delay their rows. For each so many CPU seconds that one takes, a later one is left out.
CPU_SECONDS_PER_CHECK = 0.2
MAX_SKIPPED_CHECKS = 14


class StoreWatch:
    """Stops a sink whose rows would be wrong, and reports rows that are missing."""

    def __init__(self, check: StoreCheck) -> None:
        self._check = check
        self._checking = threading.Lock()
        self._losses: list[Loss] = []
        self._problem = ""
        self._checks_to_skip = 0

    def check(self) -> None:
        """Look for losses and store the marks. Blocking. If that is not possible, only a warning follows.

        Raises:
            StoreLostError: a loss stops services.
        """
        with self._checking:
            try:
                losses = self._check.find_losses()
                self._check.store_marks()
            except FluvialError as e:
                self._warn(str(e))
                return
            self._warn("" if self._check.is_provisioned else f"there is no table {MARKS_TABLE}; run `fluvial init`")
        require_same_log(losses)
        for cause in describe_losses([loss for loss in losses if loss not in self._losses]):
            log.error("%s; %s", cause, APPLY_HINT)
        self._losses = losses

    def check_if_due(self) -> None:
        """Like `check`, unless the last one was expensive."""
        if self._checks_to_skip:
            self._checks_to_skip -= 1
            return
        started = time.thread_time()
        self.check()
        self._checks_to_skip = min(int((time.thread_time() - started) / CPU_SECONDS_PER_CHECK), MAX_SKIPPED_CHECKS)

    def replace_check(self, check: StoreCheck) -> None:
        """Continue with the check of other declarations, and run it. Blocking; raises like `check`."""
        with self._checking:
            self._check.close()
            self._check = check
        self.check()

    def repeat_in(self, app: BatchApp) -> None:
        """Check regularly while an app runs."""

        async def check_or_stop() -> None:
            try:
                await asyncio.to_thread(self.check_if_due)
            except StoreLostError as e:
                await app.fail_stop(e)

        app.timer(CHECK_SECONDS, name="fluvial.sink.stores")(check_or_stop)

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metrics."""
        yield MetricFamily(metrics.SINK_LOSSES, {(): len({loss.pipeline for loss in self._losses})})

    def close(self) -> None:
        """Wait for a running check, and close the connections to Kafka."""
        with self._checking:
            self._check.close()

    def _warn(self, problem: str) -> None:
        if problem and problem != self._problem:
            log.warning("lost or restored stores cannot be noticed at present: %s", problem)
        self._problem = problem
