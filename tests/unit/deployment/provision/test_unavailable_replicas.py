"""A node that fails during `fluvial init` or `fluvial apply` causes an error with a next step."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest
from cassandra import Unavailable

from fluvial.base.cassandra import CassandraError
from fluvial.deployment.provision import deployment
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def test_error_of_the_driver_names_the_next_step(monkeypatch):
    for name in ("KafkaAdmin", "ensure_topics", "Registry", "_subject"):
        monkeypatch.setattr(deployment, name, MagicMock())
    monkeypatch.setattr(deployment, "connected", lambda *_: nullcontext())
    monkeypatch.setattr(deployment, "_tables", Mock(side_effect=Unavailable("one of two replicas")))
    settings = Settings()
    with pytest.raises(CassandraError, match=r"Unavailable: one of two replicas.*fluvial status"):
        deployment.provision(settings.kafka, settings.registry, settings.cassandra, "workers", Catalog([]))
