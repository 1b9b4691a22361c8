"""Stream processors: exact event-time windows over record batches, also after restarts.

``faust -A fluvial.stream_apps worker -l info`` runs them, as ``fluvial worker`` does.
"""

from pkgutil import resolve_name
from typing import Any


def __getattr__(name: str) -> Any:
    if name == "app":
        # An entry point for Faust's command line, which is above all folders.
        return resolve_name("fluvial.services.worker:worker_app")()
    raise AttributeError(name)
