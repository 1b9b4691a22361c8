"""fluvial inside another program: `Fluvial` provisions, publishes, runs the services and queries."""

from fluvial.library.application import Fluvial
from fluvial.library.events import InvalidEventsError

__all__ = ["Fluvial", "InvalidEventsError"]
