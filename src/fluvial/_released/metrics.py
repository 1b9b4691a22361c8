"""Released import path of `fluvial.diagnostics.metrics`."""

from fluvial.diagnostics.metrics import *  # noqa: F403
