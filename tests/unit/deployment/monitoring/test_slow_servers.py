"""A slow server is not shown as down."""

from contextlib import closing
from threading import Event
from unittest import mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial.base.transport.admin import probe_kafka
from fluvial.deployment.monitoring import observer as observing
from fluvial.deployment.monitoring import server_requests, server_status, servers
from fluvial.deployment.monitoring.kafka_state import GroupState, KafkaState
from fluvial.deployment.monitoring.observations import Inspection, ServerView
from fluvial.deployment.monitoring.observer import DeploymentObserver
from fluvial.deployment.monitoring.servers import Unreachable
from fluvial.operations import doctor
from fluvial.settings import Settings
from support.running_sink import CATALOG

SILENT = Unreachable("kafka", "broker", "no answer within 4 s", "kafka.brokers", is_timeout=True)
REFUSED = Unreachable("kafka", "broker", "connection refused", "kafka.brokers")


def test_a_broker_is_reached_although_each_answer_takes_a_second(monkeypatch):
    def list_topics(timeout):
        assert client.poll.call_count < 10
        if timeout < 1:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

    client = mock.Mock(list_topics=list_topics)
    monkeypatch.setattr("fluvial.base.transport.admin.admin_client", lambda *_: client)
    assert probe_kafka(Settings().kafka, 60, servers.KAFKA_STEP_SECONDS) is None


def test_status_succeeds_with_a_server_that_answers_late(monkeypatch):
    monkeypatch.setattr(servers, "unreachable", mock.Mock(side_effect=[[SILENT], []]))
    for name in servers.SERVER_NAMES:
        monkeypatch.setattr(server_status, f"{name}_status", mock.MagicMock())
    status = server_status.read_status(Settings())
    assert (status.ok, status.slow_servers) == (True, ("kafka",))


def test_doctor_only_warns_of_a_server_that_answers_late(monkeypatch):
    monkeypatch.setattr(servers, "unreachable", mock.Mock(side_effect=[[SILENT], []]))
    monkeypatch.setattr(doctor, "_run_check", lambda *_: [])
    assert [advice.level for advice in doctor.examine(Settings(), CATALOG) if advice.area == "kafka"] == ["warning"]


@pytest.mark.parametrize(
    ("missing", "max_silence_seconds", "state"),
    [([], 0, "slow"), ([SILENT], 600, "slow"), ([SILENT], 0, "down"), ([REFUSED], 600, "down")],
)
def test_the_last_lag_stays_while_kafka_is_slow(monkeypatch, missing, max_silence_seconds, state):
    settings = Settings()
    groups = dict.fromkeys([settings.worker.group, settings.sink.group], GroupState("stable", 1, {}))
    facts = KafkaState(("broker",), {("minutes", 0): 0}, {("minutes", 0): 7}, {}, groups, {})
    may_answer = Event()
    monkeypatch.setattr(observing, "KafkaObserver", mock.Mock())
    monkeypatch.setattr(observing.Inspector, "inspect", lambda *_, **__: Inspection())
    monkeypatch.setattr(DeploymentObserver, "_read_kafka", lambda _: may_answer.wait(60) and facts)
    for name in ("registry", "cassandra"):
        monkeypatch.setattr(DeploymentObserver, f"_query_{name}", mock.Mock(return_value=ServerView(name, True, "")))
    monkeypatch.setattr(server_requests, "unreachable", lambda *_: missing)
    monkeypatch.setattr(server_requests, "MAX_SILENCE_SECONDS", max_silence_seconds)
    with closing(DeploymentObserver(settings, CATALOG)) as observer:
        may_answer.set()
        observer.observe()
        may_answer.clear()
        monkeypatch.setattr(server_requests, "WAIT_SECONDS", 0.01)
        status = observer.observe()
        may_answer.set()
    assert (status.servers[0].state, status.servers[0].ok) == (state, not missing)
    assert [group.lag for group in status.groups] == ([7] if state == "slow" else [])
