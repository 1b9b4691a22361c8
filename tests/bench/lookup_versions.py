"""The versions of the benchmark's lookups: one for each key, valid since before all events."""

from collections.abc import Mapping

import load
import numpy as np
import pyarrow as pa
from workloads import SENSORS

from fluvial.declare.lookups import DELETED, VALID_FROM, Lookup
from fluvial.lookups.storing import store_versions
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings

KEYS, BUILDINGS = 1_000_000, 5_000


def fill(settings: Settings, catalog: Catalog) -> None:
    """Give `SENSORS` a million keys in random order, unless it has them."""
    if load.records_in(settings.kafka, settings.kafka.topic(SENSORS.topic)) >= KEYS:
        return
    rng = np.random.default_rng(load.SEED)
    sensors = rng.permutation(KEYS).tolist()
    columns = {
        "sensor_id": pa.array([f"sensor-{sensor:06d}" for sensor in sensors]),
        "building": pa.array([f"building-{sensor % BUILDINGS}" for sensor in sensors]),
        "factor": pa.array(rng.uniform(0.9, 1.1, KEYS)),
    }
    store(settings, catalog.lookups[SENSORS.name], columns)


def store(settings: Settings, lookup: Lookup, columns: Mapping[str, pa.Array]) -> None:
    """Store versions with this key and these fields."""
    count = len(columns[lookup.key])
    constants = {VALID_FROM: np.zeros(count, np.int64), DELETED: np.zeros(count, np.bool_)}
    store_versions(settings, lookup, pa.table({**columns, **constants}))
