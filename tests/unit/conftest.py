"""For tests that need no server."""

import logging
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
import structlog

from fluvial.secret_texts import FOUND_SECRETS


@pytest.fixture(autouse=True)
def servers_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let commands begin although no server runs; tests replace what would use one. Redefine it to have the check."""
    monkeypatch.setattr("fluvial.deployment.monitoring.servers.unreachable", lambda *_: [])


@pytest.fixture(autouse=True)
def nothing_is_deployed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let commands use their files, even if a developer's cluster runs at the default address."""
    refusing = Mock(create_connection=Mock(side_effect=ConnectionRefusedError))
    monkeypatch.setattr("fluvial.base.transport.connection.socket", refusing)


@pytest.fixture(autouse=True)
def logging_as_before(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo what commands set up for their whole process."""
    monkeypatch.setenv("GRPC_VERBOSITY", "ERROR")
    FOUND_SECRETS.clear()
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    logging.captureWarnings(False)
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)
