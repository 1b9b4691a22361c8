"""Released import path of `fluvial.run.worker`."""

from fluvial.run.worker import worker_app

__all__ = [
    "worker_app",
]
