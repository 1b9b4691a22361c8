"""A service is not restricted to the usual soft limit of open files."""

import asyncio
import resource
from unittest.mock import Mock

from fluvial.services.lifecycle import run_service
from fluvial.settings import Settings


def test_service_raises_its_limit_as_far_as_allowed(monkeypatch, caplog):
    monkeypatch.setattr(resource, "getrlimit", Mock(return_value=(1_024, 4_096)))
    monkeypatch.setattr(resource, "setrlimit", Mock())
    run_service(Settings(), asyncio.sleep(0))
    resource.setrlimit.assert_called_once_with(resource.RLIMIT_NOFILE, (4_096, 4_096))
    assert "ulimit" not in caplog.text
