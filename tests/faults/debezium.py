"""``make debezium``: tables equal PostgreSQL's under a new random workload. See tests/data/debezium/README.md."""

import json
import lzma
import os
import random
from pathlib import Path

import pytest

from support.debezium_comparison import FORMS, check_phase
from support.debezium_workload import Workload, running_postgresql


@pytest.mark.timeout(1_800)
def test_tables_equal_those_of_postgresql(tmp_path):
    seed = int(os.environ.get("SEED") or random.randrange(1_000_000))
    with running_postgresql() as port:
        recording = Workload(port, tmp_path, seed, int(os.environ.get("TRANSACTIONS") or 100)).record()
    # The seed does not decide how the transactions interleave, so only the recording repeats a failure.
    path = Path(os.environ.get("RECORDING") or tmp_path / "workload.json.xz")
    path.write_bytes(lzma.compress(json.dumps(recording).encode()))
    print(f"seed {seed}: {len(recording['records']):,} records in {path}")
    for phase in recording["phases"]:
        for form in FORMS:
            check_phase(recording, phase, form)
