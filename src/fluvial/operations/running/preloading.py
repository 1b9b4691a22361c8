"""Loads what a command will need in a thread, while the command waits for servers or imports other modules.

Errors are ignored: they recur where the command itself does that work.
"""

from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

from fluvial.base import own_process
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.settings import Settings


class WorkerPreloader:
    """Prepares `fluvial apply` for doing the work of the workers, if none are running."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(1, "fluvial-preload")
        self._is_needed = False

    def import_faust(self, settings: Settings) -> None:
        """Begin with what is quick, and so costs little if there turns out to be no change."""
        if own_process.started_ns is not None:  # another program may have replaced Kafka's clients
            self._pool.submit(self._import_faust, settings)

    def load_kernels(self, settings: Settings) -> None:
        """Continue with the kernels of views, and the rest of the worker."""
        self._pool.submit(self._load_kernels, settings)

    def close(self) -> None:
        """Wait for the thread."""
        self._pool.shutdown()

    def _load_kernels(self, settings: Settings) -> None:
        if self._is_needed:
            from fluvial.services.warm_up import compile_views  # loads numba

            compile_views(settings.worker)
            import_module("fluvial.services.together")

    def _import_faust(self, settings: Settings) -> None:
        self._is_needed = not KafkaAdmin.connect(settings.kafka).describe_group(settings.worker.group).members
        if self._is_needed:
            import_module("fluvial.base.transport.app")
