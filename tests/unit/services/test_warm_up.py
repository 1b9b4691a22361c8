"""The warm-up compiles everything that a worker needs."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import gc, random
from numba.core.registry import CPUDispatcher
from fluvial.cli.init import compile_code
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.testing import run

def compiled():
    return {(d.__module__, d.__name__): len(d.signatures) for d in gc.get_objects() if isinstance(d, CPUDispatcher)}

compile_code()
before = compiled()

rng = random.Random(1)
times = sorted(rng.randrange(200_000, 3_600_000) for _ in range(500))
readings = [{"sensor_id": f"s{rng.randrange(5)}", "site": "", "metric": "t", "event_time": t - rng.randrange(200_000),
    "value": rng.random(), "unit": None, "sequence": i // 2} for i, t in enumerate(times)]
tables = run(load_shipped("iot"), readings).tables
assert all(tables[name] for name in ("sensor_minute", "sensor_hour", "site_day", "sensor_latest")), tables
more = {name: k for name, k in compiled().items() if k > before.get(name, 0)}
print(sorted(more) if more else "nothing more")
"""


@pytest.mark.extended
def test_nothing_is_compiled_after_the_warm_up() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=900)
    assert done.stdout.splitlines()[1:] == ["nothing more"], done.stdout + done.stderr
