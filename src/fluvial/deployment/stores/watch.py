"""The part of a sink that looks for losses and stores progress records, before its first row and then regularly.

`StoreCheck` finds losses by comparing the servers with the "progress records", in which sinks note in Cassandra how far they have
written each topic.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator

from fluvial.base.cassandra.names import SINK_PROGRESS_TABLE
from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.background import BackgroundTasks
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.deployment.stores.losses import Loss, StoreCheck, StoreLostError, describe_losses, require_same_log
from fluvial.errors import FluvialError

log = logging.getLogger(__name__)

CHECK_SECONDS = 20.0
# A check of many tables would delay their rows, so they take turns.
TABLES_PER_CHECK = 12
_CONSEQUENCE = "lost or restored stores cannot be noticed at present"


class StoreWatch:
    """Stops a sink whose rows would be wrong, and reports rows that are missing."""

    def __init__(self, check: StoreCheck) -> None:
        self._check = check
        self._checking = threading.Lock()
        self._losses: list[Loss] = []
        self._problem = ""
        self._unchecked_names: list[str] = []

    def check(self) -> None:
        """Look for losses and store the progress records. Blocking. If that is not possible, only a warning follows.

        Raises:
            StoreLostError: a loss stops services.
        """
        self._try_checking(lambda: None)

    def check_next_tables(self) -> None:
        """Look for losses in the tables whose turn it is, and store their progress records.

        Unlike `check`, it raises any error.
        """
        self._check_tables(self._take_turn)

    def _take_turn(self) -> list[str]:
        names = self._unchecked_names or self._check.list_names()
        self._unchecked_names = names[TABLES_PER_CHECK:]
        # A failure is only reported if the next turn repeats it.
        return [*names[:TABLES_PER_CHECK], *sorted(self._check.failed_names)[: TABLES_PER_CHECK // 2]]

    def _try_checking(self, choose_names: Callable[[], list[str] | None]) -> None:
        try:
            self._check_tables(choose_names)
        except StoreLostError:
            raise
        except FluvialError as e:
            self._warn(str(e))

    def _check_tables(self, choose_names: Callable[[], list[str] | None]) -> None:
        with self._checking:
            names = choose_names()
            losses = self._check.find_losses(names)
            self._check.store_progress()
            self._warn(
                "" if self._check.is_provisioned else f"there is no table {SINK_PROGRESS_TABLE}; run `fluvial init`"
            )
            require_same_log(losses)
            for cause in describe_losses([loss for loss in losses if loss not in self._losses]):
                log.error("%s; %s", cause, APPLY_HINT)
            checked_names = set(self._check.list_names() if names is None else names) - self._check.failed_names
            other_losses = [loss for loss in self._losses if loss.view not in checked_names]
            self._losses = losses + other_losses

    def replace_check(self, check: StoreCheck) -> None:
        """Switch to the check of new declarations, and run it for the new, rebuilt and damaged views. Blocking.

        `fluvial apply` waits for this, so the other tables await their turn. Raises `StoreLostError` if a loss stops services.
        """
        with self._checking:
            replaced = self._check
            replaced.close()
            self._check = check
        self._try_checking(lambda: [*check.take_over(replaced), *(loss.view for loss in self._losses)])

    def repeat_in(self, app: BatchApp, tasks: BackgroundTasks) -> None:
        """Check regularly while an app runs."""

        async def check_or_stop() -> None:
            try:
                await asyncio.to_thread(self.check_next_tables)
            except StoreLostError as e:
                await app.fail_stop(e)

        tasks.repeat("stores", CHECK_SECONDS, check_or_stop, _CONSEQUENCE)

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metrics."""
        yield MetricFamily(metrics.SINK_LOSSES, {(): len({loss.view for loss in self._losses})})

    def close(self) -> None:
        """Wait for a running check, and close the connections to Kafka."""
        with self._checking:
            self._check.close()

    def _warn(self, problem: str) -> None:
        if problem and problem != self._problem:
            log.warning("%s: %s", _CONSEQUENCE, problem)
        self._problem = problem
