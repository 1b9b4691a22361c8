"""A command that changes a deployment waits for a registry that it has reached before."""

import pytest

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.transport import registry_outages
from fluvial.base.transport.registry import Registry
from fluvial.base.transport.registry_outages import wait_out_registry_outages
from fluvial.settings import RegistrySettings
from support.fake_registry import fake_registry

SCHEMA = {"type": "record", "name": "Empty", "fields": []}


class Clock:
    """Replaces the module `time`. The registry is back after ``outage_seconds``."""

    def __init__(self, server, outage_seconds):
        self.seconds = 0.0
        self._server = server
        self._outage_seconds = outage_seconds

    def monotonic(self):
        return self.seconds

    def sleep(self, seconds):
        self.seconds += 10 * seconds
        if self.seconds >= self._outage_seconds:
            self._server.fail_with = None


@pytest.fixture
def server():
    with fake_registry() as registry:
        yield registry


def request(server):
    with Registry(RegistrySettings(url=server.url), retries=0) as registry:
        return registry.register("empty-value", SCHEMA)


def begin_outage(server, monkeypatch, seconds, status=503):
    server.fail_with = status
    clock = Clock(server, seconds)
    monkeypatch.setattr(registry_outages, "time", clock)
    return clock


def test_any_client_of_a_command_rides_out_a_restart(server, monkeypatch, caplog):
    with wait_out_registry_outages():
        schema_id = request(server)
        for _ in range(2):
            begin_outage(server, monkeypatch, 100)
            assert request(server) == schema_id

    assert caplog.text.count(f"waiting up to 120 s for the schema registry at {server.url}") == 2


def test_the_wait_has_a_limit(server, monkeypatch):
    with wait_out_registry_outages():
        request(server)
        clock = begin_outage(server, monkeypatch, 1_000)
        with pytest.raises(RegistryUnavailableError):
            request(server)

    assert 120 <= clock.seconds < 150


def test_an_address_that_has_never_answered_fails_at_once(server, monkeypatch):
    clock = begin_outage(server, monkeypatch, 10)

    with wait_out_registry_outages(), pytest.raises(RegistryUnavailableError, match=server.url):
        request(server)

    assert clock.seconds == 0


def test_a_denial_is_no_outage(server, monkeypatch):
    with wait_out_registry_outages():
        request(server)
        clock = begin_outage(server, monkeypatch, 10, status=403)
        with pytest.raises(RegistryUnavailableError):
            request(server)

    assert clock.seconds == 0


def test_other_commands_and_services_do_not_wait(server, monkeypatch):
    with Registry(RegistrySettings(url=server.url), retries=0) as registry:
        registry.subjects()
        begin_outage(server, monkeypatch, 10)
        with pytest.raises(RegistryUnavailableError):
            registry.compatibility("empty-value")
