"""Run tests of all three servers with FLUVIAL_TEST_SERVERS=containers."""

import os
import subprocess
import sys
from pathlib import Path

from support import stand_ins
from support.container_engine import ROOT, Engine

TESTS = "tests/integration/test_provisioning.py"


def test_integration_tests_pass_on_containers(tmp_path: Path) -> None:
    variables = {"FLUVIAL_TEST_SERVERS": "containers", "FLUVIAL_TEST_CLUSTER_DIR": ""}
    if stand_ins.are_used():
        variables["TESTCONTAINERS_RYUK_DISABLED"] = "true"  # its image would have to be pulled
    with Engine().docker_socket(tmp_path) as socket:
        command = [sys.executable, "-m", "pytest", "-q", "-x", TESTS]
        done = subprocess.run(command, cwd=ROOT, env=os.environ | socket | variables, check=False)
    assert done.returncode == 0
