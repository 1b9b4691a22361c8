"""Erasing everything that is stored under one id, such as an author or a sensor: `fluvial erase`.

Alerts are deleted (`alerts`) and archives are rewritten. Kafka cannot delete single records, so those with the id
(`topics`) are added to the list in `fluvial.base.transport.erased`, and reported with the date of their deletion (`remaining`).
Workers erase the id from stored tables and views: see `fluvial.operations.erase.views`.
"""

from fluvial.operations.erase.id_fields import ErasureError
from fluvial.operations.erase.run import Erasure

__all__ = ["Erasure", "ErasureError"]
