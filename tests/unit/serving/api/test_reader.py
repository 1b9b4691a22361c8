"""The session of the API only sends SELECTs, prepares each once, and separates consistency levels."""

from typing import Any

import pytest
from cassandra import ConsistencyLevel

from fluvial.errors import SettingsError
from fluvial.services.api import check_settings
from fluvial.serving.api.reader import CassandraReader, NotASelectError, SelectSession, reading_settings
from fluvial.settings import ApiSettings, CassandraSettings

SELECT = "SELECT a FROM k.t WHERE b = ?"


class Statement:
    def __init__(self, cql: str) -> None:
        self.query_string = cql
        self.consistency_level: int | None = None


class RecordingSession:
    """A session that records statements."""

    def __init__(self) -> None:
        self.prepared: list[str] = []
        self.sent: list[Any] = []
        self.keyspace = "k"

    def prepare(self, cql: str) -> Statement:
        self.prepared.append(cql)
        return Statement(cql)

    def execute(self, statement: Any, *arguments: Any, **named: Any) -> list[Any]:
        self.sent.append(statement)
        return []

    execute_async = execute


@pytest.mark.parametrize(
    "cql",
    [
        "INSERT INTO k.t (a) VALUES (1)", "UPDATE k.t SET a = 1 WHERE b = 2", "DELETE FROM k.t WHERE b = 2", "TRUNCATE k.t",
        "DROP KEYSPACE k", "SELECTED", "BEGIN BATCH INSERT INTO k.t (a) VALUES (1); APPLY BATCH", "", "GRANT ALL ON k.t TO x",
        "SELECT a FROM k.t; DROP TABLE k.t", "/* SELECT */ TRUNCATE k.t",
    ],
)  # fmt: skip
def test_only_select_statements_are_sent(cql: str) -> None:
    session = RecordingSession()
    reading = SelectSession(session)
    for send in (reading.prepare, reading.execute, reading.execute_async):
        with pytest.raises(NotASelectError):
            send(cql)
    with pytest.raises(NotASelectError):
        reading.execute(Statement(cql))
    assert (session.prepared, session.sent) == ([], [])


def test_statement_is_prepared_once_and_copied() -> None:
    session = RecordingSession()
    reading = SelectSession(session)
    first, second = reading.prepare(SELECT), reading.prepare(SELECT)
    first.consistency_level = ConsistencyLevel.ALL
    assert second.consistency_level is None
    assert session.prepared == [SELECT]
    assert reading.keyspace == "k"


def test_consistency_level_applies_to_its_own_statements() -> None:
    session = RecordingSession()
    reading = SelectSession(session)
    at_one = reading.at("LOCAL_ONE")
    assert at_one.prepare(SELECT).consistency_level == ConsistencyLevel.LOCAL_ONE
    assert reading.prepare(SELECT).consistency_level is None
    at_one.execute("SELECT a FROM k.t")
    reading.execute("SELECT a FROM k.t")
    assert [s.consistency_level for s in session.sent] == [ConsistencyLevel.LOCAL_ONE, None]
    assert session.prepared == [SELECT]


def test_number_of_prepared_statements_is_limited() -> None:
    session = RecordingSession()
    reading = SelectSession(session)
    for i in range(600):
        reading.prepare(f"SELECT a FROM k.t{i}")
    reading.prepare("SELECT a FROM k.t599")
    assert len(session.prepared) == 600
    reading.prepare("SELECT a FROM k.t0")
    assert len(session.prepared) == 601


def test_probe_executes_a_select() -> None:
    session = RecordingSession()
    CassandraReader(session, "k").probe()
    assert session.sent[0].query_string.startswith("SELECT")


def test_separate_role_for_reading() -> None:
    cassandra = CassandraSettings(username="sink", password="s")  # type: ignore[arg-type]
    assert reading_settings(cassandra, ApiSettings()).username == "sink"
    ours = reading_settings(cassandra, ApiSettings(cassandra_username="reader", cassandra_password="r"))  # type: ignore[arg-type]
    assert ours.username == "reader"
    assert ours.password is not None
    assert ours.password.get_secret_value() == "r"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"url": "http://0.0.0.0:8080"}, "can be reached from elsewhere"),
        ({"url": "http://api.example:8080"}, "can be reached from elsewhere"),
        ({"url": "http://[::]:8080"}, "can be reached from elsewhere"),
        ({"url": "127.0.0.1:8080"}, "not http://host:port"),
        ({"url": "http://127.0.0.1"}, "not http://host:port"),
        ({"url": "https://127.0.0.1:8080"}, "not http://host:port"),
        ({"tls_cert": "x.pem", "url": "https://127.0.0.1:1"}, "belong together"),
    ],
)
def test_unsafe_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        check_settings(ApiSettings(auth="none", **settings))


def test_safe_settings_are_accepted() -> None:
    check_settings(ApiSettings())
    check_settings(ApiSettings(url="http://[::1]:8080", auth="none"))
    check_settings(ApiSettings(url="http://0.0.0.0:8080", auth="keys"))
