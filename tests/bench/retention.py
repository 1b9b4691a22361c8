"""Sizes after two and after ten retention periods of steady traffic, in one partition without servers. Time is simulated.

python tests/bench/retention.py [DEVICES]
"""

import gc
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import processes
import pyarrow as pa
from view_stages import Stages

from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.snapshots import Immutable, SegmentGroup, arrays_of, list_segments
from fluvial.stream_apps.views.storage.workspace import open_workspace

TARGET = 1.2
RETENTION_HOURS = 24
HOURS_PER_EPOCH = 2
START_MS = 1_780_272_000_000
BUILDINGS = 10
# Without the option, a join keeps a total per device and hour for ever, because the device can move to another building.
FREEZE = " WITH (on_expiry = 'freeze') AS\n"


class Readings:
    """All views of ``buildings.sql``, and a reading per device and minute."""

    def __init__(self, devices: int) -> None:
        self._devices = devices
        sql = Path(__file__).with_name("buildings.sql").read_text()
        sql = sql.replace("identity =", f"retention = '{RETENTION_HOURS} hours', identity =")
        statements = [text.replace(" AS\n", FREEZE) if "JOIN" in text else text for text in sql.split(";\n")]
        self.workload = SimpleNamespace(declarations=";\n".join(statements), table="readings")

    def read(self, first: int, end: int) -> Iterator[pa.Table]:
        """Yield the readings with these numbers."""
        minutes, devices = np.divmod(np.arange(first, end), self._devices)
        rng = np.random.default_rng(first)
        yield pa.table(
            {
                "device": pa.array(devices).cast(pa.string()),
                "event_time": pa.array(START_MS + minutes * MINUTE_MS, pa.timestamp("ms", "UTC")),
                "power": rng.integers(1000, size=len(devices)).astype(float),
                "celsius": rng.normal(21, 2, len(devices)).round(1),
                "state": rng.choice(["on", "off"], len(devices), p=[0.99, 0.01]),
            }
        )


def place_devices(numbers: np.ndarray, hours: int) -> pa.Table:
    """Return rows of the table of devices. Their buildings change with the time."""
    return pa.table(
        {
            "device": pa.array(numbers).cast(pa.string()),
            "building": pa.array((numbers + hours) % BUILDINGS).cast(pa.string()),
            "max_celsius": np.full(len(numbers), 24.0),
        }
    )


def measure_sizes(stages: Stages) -> dict[str, float]:
    """Return megabytes, right after a checkpoint."""
    gc.collect()
    components = [one for stage in stages.stages.values() for one in stage.state()["components"].values()]
    parts = [part for component in components for part in arrays_of(component["arrays"]).values()]
    files = {file for component in components for file in list_segments(component["arrays"])}
    settings = WorkerSettings()
    cache = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb).cache
    return {
        "files": sum(len(file.compress()) for file in files) / 1e6,
        "cache": cache.used_bytes / 1e6,
        "checkpoints": sum(part.nbytes for part in parts if not isinstance(part, Immutable | SegmentGroup)) / 1e6,
        "peak memory": processes.peak_mb("self"),
    }


def main(devices: int = 200) -> int:
    """Print the greatest sizes in the day after each of the two times. Return 1 if one misses the target."""
    stages = Stages(Readings(devices))
    stages.now_ms = START_MS
    stages.append("devices", place_devices(np.arange(devices), 0))
    samples: dict[int, list[dict[str, float]]] = {2: [], 10: []}
    for hours in range(HOURS_PER_EPOCH, 11 * RETENTION_HOURS, HOURS_PER_EPOCH):
        stages.now_ms = START_MS + hours * HOUR_MS
        stages.append("devices", place_devices(np.array([hours % devices]), hours))
        stages.send(devices * 60 * HOURS_PER_EPOCH)
        if hours // RETENTION_HOURS in samples:
            samples[hours // RETENTION_HOURS].append(measure_sizes(stages))
    print(f"{stages.records:,} readings in {stages.cpu_seconds:.0f} CPU seconds")
    ratios = []
    for name in samples[2][0]:
        early, late = (max(sample[name] for sample in period) for period in samples.values())
        ratios.append(late / early)
        print(
            f"{name}: {early:.2f} MB after two periods, {late:.2f} after ten: {late / early:.2f} × (target: {TARGET})"
        )
    return int(max(ratios) > TARGET)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
