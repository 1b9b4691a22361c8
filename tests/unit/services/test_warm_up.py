"""The warm-up compiles everything that a worker needs."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import gc, random, sys
import numpy as np
from numba.core.registry import CPUDispatcher
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.base.formats.columnar.columns import repeat_text, spans_from_strings
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns
from fluvial.cli.init import compile_code
from fluvial.pipelines.shipped import DECLARATION
from fluvial.stream_apps.checkpoints.snapshots import arrays_of, blocks_of
from fluvial.stream_apps.checkpoints.format import block_hashes
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import Deployment

shipped = Deployment(Catalog([DECLARATION]))
plan, writers = shipped.plans["iot.readings"], shipped.writers
partitions = dict.fromkeys(shipped.schemas, 2)

def compiled():
    return {(d.__module__, d.__name__): len(d.signatures) for d in gc.get_objects() if isinstance(d, CPUDispatcher)}

compile_code()
before = compiled()

rng = random.Random(1)
writer = shipped.writer("iot.readings")
times = sorted(rng.randrange(0, 3_600_000) for _ in range(500))
values = [writer.write({"sensor_id": f"s{rng.randrange(5)}", "site": "", "metric": "t", "event_time": t - rng.randrange(200_000),
    "value": rng.random(), "unit": None, "sequence": i // 2}) for i, t in enumerate(times)]
n = len(values)
records = RecordColumns("iot.readings", 0, np.arange(n), np.full(n, 10**12), repeat_text("s", n), spans_from_strings(values),
    np.zeros(n, np.int64), n)
stage, restarted = (PartitionStage(plan, 0, shipped.decoder("iot.readings"),
    limit=DeadLetterLimit(ratio=1.0, run=1000), max_ahead_ms=0) for _ in range(2))
made = encode_output(stage.process(records), plan, writers, partitions)
encode_output(stage.flush(Flush(FlushReason.END_OF_RUN)), plan, writers, partitions)
snapshot = stage.state(stage.snapshot_buffer())
for component in snapshot["components"].values():
    for part in component["arrays"].values():
        block_hashes(blocks_of(part), seed=1)
    component["arrays"] = arrays_of(component["arrays"])
restarted.restore(snapshot)
tables = {"fluvial.sensor_minute", "fluvial.sensor_hour", "fluvial.site_day", "fluvial.sensor_latest"}
assert {m.topic for m in made} == {*tables, "iot.readings.late"}, made
more = {name: k for name, k in compiled().items() if k > before.get(name, 0)}
print(sorted(more) if more else "nothing more")
"""


@pytest.mark.extended
def test_nothing_is_compiled_after_the_warm_up() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=900)
    assert done.stdout.splitlines()[1:] == ["nothing more"], done.stdout + done.stderr
