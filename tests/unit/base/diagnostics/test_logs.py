import io
import json
import logging
import os
import warnings
from pathlib import Path

import pytest
import structlog
from cassandra.cluster import NoHostAvailable
from pydantic import SecretStr

from fluvial.base.diagnostics.logs import (
    KAFKA_CLIENT,
    MASKED,
    REPEAT_SECONDS,
    LibraryFilter,
    defer_logging,
    mask_credentials,
    set_up_logging,
)
from fluvial.errors import SettingsError
from fluvial.settings import AlertSettings, KafkaSettings, RegistrySettings, Settings, load_settings, masked, secrets_of

MODE = "/venv/lib/python3.12/site-packages/mode/services.py"
REFUSED = "FAIL [rdkafka#producer-%d] [thrd:a:%d/bootstrap]: Connect to ipv4#127.0.0.1:%d failed: Connection refused"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def logged(capsys: pytest.CaptureFixture[str]) -> list[dict[str, object]]:
    shown = capsys.readouterr()
    assert shown.out == ""
    return [json.loads(line) for line in shown.err.splitlines()]


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def record(text: str, name: str = KAFKA_CLIENT, path: str = "x.py") -> logging.LogRecord:
    return logging.LogRecord(name, logging.ERROR, path, 0, text, (), None)


def test_similar_library_records_are_reported_once_per_interval() -> None:
    clock = Clock()
    passes = LibraryFilter(clock=clock).filter
    assert [passes(record(REFUSED % (i, 9092 + i, i))) for i in range(50)] == [True] + 49 * [False]
    assert passes(record("another message"))
    clock.now += REPEAT_SECONDS
    last = record(REFUSED % (1, 2, 3))
    assert passes(last)
    assert last.__dict__["suppressed"] == 49


def test_temporary_state_is_only_reported_if_it_lasts() -> None:
    clock = Clock()
    passes = LibraryFilter(clock=clock).filter
    loading = "GETPID [rdkafka#producer-2] [thrd:main]: Failed to acquire idempotence PID: Coordinator load in progress"
    assert not passes(record(loading))
    clock.now += 10 * REPEAT_SECONDS
    assert not passes(record(loading)), "the first one ended long ago"
    found = []
    for _ in range(4):
        clock.now += REPEAT_SECONDS / 3
        found.append(passes(record(loading)))
    assert found == [False, False, True, False]


def test_irrelevant_library_warnings_are_suppressed() -> None:
    passes = LibraryFilter(clock=Clock()).filter
    assert not passes(record("CONFWARN [rdkafka#producer-7] [thrd:app]: Configuration property x is experimental"))
    assert not passes(record("[^--ConsumerThread]: Thread keepalive is not responding...", "mode"))


def test_records_of_fluvial_are_never_suppressed() -> None:
    passes = LibraryFilter(clock=Clock()).filter
    assert all(passes(record("Cassandra is unavailable", "fluvial.sinks.app")) for _ in range(50))


def test_faust_records_under_our_modules_are_library_records() -> None:
    passes = LibraryFilter(clock=Clock()).filter
    text, name = "[^--ConsumerThread]: Cannot reach %s", "fluvial.base.transport.thread"
    assert [passes(record(text, name, MODE)) for _ in range(3)] == [True, False, False]
    assert all(passes(record(text, name, "/x/src/fluvial/transport/thread.py")) for _ in range(3))


def test_starts_and_stops_of_faust_services_are_not_reported() -> None:
    start = record("[^-Consumer]: Starting...", "fluvial.base.transport.consumer", MODE)
    start.levelno = logging.INFO
    assert not LibraryFilter(clock=Clock()).filter(start)


def test_number_of_stored_record_kinds_is_limited() -> None:
    limited = LibraryFilter(clock=Clock())
    for i in range(3_000):
        limited.filter(record("x" * i))
    assert len(limited._kinds) <= 1_000


def test_server_errors_of_libraries_have_no_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging("info", "json")
    for name, error in (("cassandra.cluster", NoHostAvailable("none", {})), ("aiokafka", OSError(111, "refused"))):
        try:
            raise error
        except Exception:
            logging.getLogger(name).exception("cannot connect")
    first, second = logged(capsys)
    assert first["error"] == "NoHostAvailable: ('none', {})"
    assert second["error"] == "ConnectionRefusedError: [Errno 111] refused"
    assert "exception" not in first | second


def test_programming_errors_have_a_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging("info", "json")
    for name in ("fluvial.services.api", "asyncio"):
        try:
            raise KeyError("x")
        except KeyError:
            logging.getLogger(name).exception("that should not be")
    assert all("KeyError" in str(line["exception"]) for line in logged(capsys))


def test_debug_level_shows_all_library_records(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging("debug", "json")
    for _ in range(3):
        logging.getLogger("aiokafka").debug("request sent")
    assert len(logged(capsys)) == 3


@pytest.mark.parametrize("terminal", [False, True])
def test_secrets_are_masked_in_messages_errors_and_tracebacks(monkeypatch: pytest.MonkeyPatch, terminal: bool) -> None:
    stream = Terminal() if terminal else io.StringIO()
    monkeypatch.setattr("sys.stderr", stream)
    set_up_logging("debug", "auto", ["pass\\word", "s3cret"])
    password, local_variable = "s3cret", "flv_a-key-of-a-client"
    logging.getLogger("aiokafka").debug("SaslAuthenticate(%r)", b"\0user\0pass\\word")
    try:
        raise ValueError(f"not accepted: {password}")
    except ValueError:
        logging.getLogger("fluvial.x").exception("login at https://user:other@registry failed")
    text = stream.getvalue()
    assert text.count(MASKED) >= 3
    assert not [s for s in ("s3cret", "pass\\", "other", local_variable) if s in text]


def test_secrets_of_settings_are_collected() -> None:
    settings = Settings(
        kafka=KafkaSettings(sasl_password=SecretStr("a")), alerts=AlertSettings(webhook_secret=SecretStr("b"))
    )
    assert secrets_of(settings) == ("a", "b")


def test_secrets_from_files_are_masked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging("info", "json")
    kafka = KafkaSettings(sasl_password_file=tmp_path / "password")
    for password in ("from-a-file", "from-the-same-file"):
        (tmp_path / "password").write_text(password)
        logging.getLogger("fluvial.x").info("sent %s", kafka.secret("sasl_password"))
    assert [line["event"] for line in logged(capsys)] == [f"sent {MASKED}"] * 2


def test_every_secret_can_be_in_a_file(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("rotated\n")
    tested = 0
    for name, field in Settings.model_fields.items():
        for setting, declared in getattr(field.annotation, "model_fields", {}).items():
            if "SecretStr" in str(declared.annotation):
                section = getattr(load_settings({f"{name}.{setting}_file": file}, environ={}), name)
                assert section.secret(setting) == "rotated"
                missing = section.model_copy(update={f"{setting}_file": tmp_path / "none"})
                with pytest.raises(SettingsError, match=f"^{name}.{setting}_file "):
                    missing.secret(setting)
                tested += 1
    assert tested == 13


def test_configuration_shows_no_secrets() -> None:
    settings = Settings(
        registry=RegistrySettings(url="https://me:hidden@registry", bearer_token=SecretStr("hidden")),
        kafka=KafkaSettings(oauth_client_secret=SecretStr("hidden"), ssl_key_password=SecretStr("hidden")),
        alerts=AlertSettings(webhook_url="https://chat.example/hooks/hidden"),
    )
    assert "hidden" not in str(masked(settings))
    assert masked(settings)["alerts"]["webhook_url"] == f"https://chat.example/{MASKED}"


def test_webhook_url_can_be_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "url").write_text("https://chat.example/hooks/x\n")
    assert AlertSettings(webhook_url_file=tmp_path / "url").secret("webhook_url") == "https://chat.example/hooks/x"
    assert AlertSettings(webhook_url="http://here").secret("webhook_url") == "http://here"


def test_tokens_and_url_passwords_are_masked() -> None:
    assert mask_credentials("http://u:p@host:1/a@b") == f"http://{MASKED}@host:1/a@b"
    assert mask_credentials("> Authorization: Bearer abcdefgh.ijklmnop") == f"> Authorization: Bearer {MASKED}"
    assert mask_credentials("kafka://host:9092, basic authentication") == "kafka://host:9092, basic authentication"


def test_structlog_records_go_to_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    log = structlog.get_logger()
    set_up_logging("info", "json")
    log.info("ticking", topics=3)
    (line,) = logged(capsys)
    assert line | {"event": "ticking", "topics": 3, "level": "info"} == line


def test_records_go_to_the_current_stderr(monkeypatch: pytest.MonkeyPatch) -> None:
    set_up_logging("info", "json")
    above_the_bars = io.StringIO()
    monkeypatch.setattr("sys.stderr", above_the_bars)
    logging.getLogger("fluvial.x").info("hello")
    assert '"hello"' in above_the_bars.getvalue()


def test_grpc_core_is_silent_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRPC_VERBOSITY", "ERROR")
    set_up_logging("info", "json")
    assert os.environ["GRPC_VERBOSITY"] == "ERROR"
    monkeypatch.delenv("GRPC_VERBOSITY")
    set_up_logging("debug", "json")
    assert "GRPC_VERBOSITY" not in os.environ
    set_up_logging("info", "json")
    assert os.environ["GRPC_VERBOSITY"] == "NONE"


def test_python_warnings_are_logged(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging("info", "json")
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        logging.captureWarnings(True)
        warnings.warn("old", UserWarning, stacklevel=1)
    assert logged(capsys)[0]["logger"] == "py.warnings"


def test_deferred_logging_writes_every_record_once_and_masked(capsys: pytest.CaptureFixture[str]) -> None:
    defer_logging("info", "json", ["hunter2"])
    for text in ("first hunter2", "second"):
        logging.getLogger("fluvial.test").info(text)
    assert [line["event"] for line in logged(capsys)] == [f"first {MASKED}", "second"]
