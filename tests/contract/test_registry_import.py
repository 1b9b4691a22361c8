"""Confluent's client of the registry only needs Authlib when it requests tokens."""

import subprocess
import sys

PROGRAM = """
import sys
from fluvial.base import own_process
own_process.started_ns = 1
import fluvial.base.transport.registry_import
assert not any(name.startswith("authlib") for name in sys.modules)

from confluent_kafka.schema_registry._sync.schema_registry_client import OAuth2Client
assert OAuth2Client(client_id="user").client_id == "user"
"""


def test_authlib_is_imported_at_its_first_use():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
