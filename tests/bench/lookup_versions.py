"""The versions of the benchmark's lookups: one for each key, valid since before all events."""

import load
import numpy as np
import pyarrow as pa
from workloads import SENSORS

from fluvial.pipelines.declare.lookups import DELETED, VALID_FROM
from fluvial.pipelines.lookups.storing import store_versions
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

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
        VALID_FROM: np.zeros(KEYS, np.int64),
        DELETED: np.zeros(KEYS, np.bool_),
    }
    store_versions(settings, catalog.engine.lookups[SENSORS.name], pa.table(columns))
