"""Released import path of `fluvial.plan.graph`."""

from fluvial.plan.graph import Catalog

__all__ = ["Catalog"]
