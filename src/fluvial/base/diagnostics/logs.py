"""Structured logging: JSON, or readable text on a terminal. Logs go to stderr; stdout is for data.

While a server is down, its client logs every connection attempt: librdkafka alone writes twenty lines a second. Fluvial
reports the relevant part itself and limits how often similar records of client libraries are shown. Its own records are never
suppressed.
"""

import logging
import os
import re
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from threading import Lock
from typing import TYPE_CHECKING, Any, Literal, TextIO

from fluvial.errors import FluvialError
from fluvial.secret_texts import FOUND_SECRETS, MASKED, mask_credentials

if TYPE_CHECKING:
    from structlog.typing import EventDict

# librdkafka has no logger of its own; `fluvial.base.transport.connection` assigns this one.
KAFKA_CLIENT = "librdkafka"
LIBRARIES = (
    "faust",
    "mode",
    "aiokafka",
    "cassandra",
    "urllib3",
    "confluent_kafka",
    KAFKA_CLIENT,
    "numba",
    "matplotlib",
    "asyncio",
    "jgo",
    "httpx2",
    "httpcore2",
    "httpx",
    "httpcore",
    "uvicorn",
    "grpc",
    "opentelemetry",
    "websockets",
    "mysql_mimic",
    "py.warnings",
)
REPEAT_SECONDS = 30.0
MAX_KINDS = 1_000

# Temporary errors of servers that are starting; clients retry by themselves.
_TRANSIENT = (
    "Coordinator load in progress",
    "Coordinator not available",
    "Not coordinator",
    "GroupCoordinatorNotAvailableError",
    "GroupLoadInProgressError",
    "NotCoordinatorForGroupError",
)
# Warnings of librdkafka about settings that users cannot change, and of mode about an event loop that was busy for 3 s.
# Cassandra's warnings about tombstones need no action either, because readers continue in smaller ranges.
# And grants are repeated on purpose.
_IGNORED = ("CONFWARN ", "Thread keepalive is not responding", "(see tombstone_", "' was already granted ")
_FAUST_SERVICE = re.compile(r"-packages[/\\](mode|faust)[/\\]")
_DIGIT = re.compile(r"\d")
_CLIENTS = frozenset({"aiokafka", "cassandra", "cimpl", "confluent_kafka", "grpc", "httpcore", "httpx"})


def is_library(record: logging.LogRecord) -> bool:
    """Return whether a record comes from a library. Faust's services log under the module of their subclass, maybe ours."""
    name = record.name
    if any(name == known or name.startswith(f"{known}.") for known in LIBRARIES):
        return True
    return _FAUST_SERVICE.search(record.pathname) is not None


def _is_ignored(text: str) -> bool:
    return any(fragment in text for fragment in _IGNORED)


def is_server_unavailable(error: BaseException | None) -> bool:
    """Return whether a client's error is caused by its server or the network; a traceback does not help then."""
    return isinstance(error, OSError) or type(error).__module__.partition(".")[0] in _CLIENTS


@dataclass(slots=True)
class _Kind:
    """Records that differ only in numbers, addresses and ids."""

    reported_at: float
    last_at: float
    suppressed: int = 0


class LibraryFilter(logging.Filter):
    """Passes one of several similar library records per interval; its attribute ``suppressed`` counts the others.

    Temporary states are only reported if they last longer than an interval.
    """

    def __init__(self, every_seconds: float = REPEAT_SECONDS, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._every = every_seconds
        self._clock = clock
        self._kinds: dict[tuple[str, str], _Kind] = {}
        self._lock = Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to report a record."""
        if not is_library(record):
            return True
        if record.levelno < logging.WARNING:
            return False  # each start and stop of Faust's services
        text = record.getMessage()
        if _is_ignored(text):
            return False
        now = self._clock()
        with self._lock:
            kind = self._kind(record.name, text, now)
            kind.last_at = now
            if now - kind.reported_at < self._every:
                kind.suppressed += 1
                return False
            record.suppressed, kind.suppressed, kind.reported_at = kind.suppressed, 0, now
            return True

    def _kind(self, name: str, text: str, now: float) -> _Kind:
        key = name, " ".join("#" if _DIGIT.search(word) else word for word in text.split())
        passing = any(state in text for state in _TRANSIENT)
        known = self._kinds.get(key)
        if known is None or (passing and now - known.last_at > self._every):
            if len(self._kinds) >= MAX_KINDS:
                del self._kinds[min(self._kinds, key=lambda k: self._kinds[k].last_at)]
            known = self._kinds[key] = _Kind(now if passing else float("-inf"), now)
        return known


Level = Literal["debug", "info", "warning", "error"]
Format = Literal["auto", "text", "json"]

_NO_TEXT = frozenset({"timestamp", "level", "logger"})


def set_up_logging(level: Level, fmt: Format, secrets: Iterable[str] = ()) -> None:
    """Send all log records of the process, and Python's warnings, through structlog to stderr.

    Unless ``level`` is "debug", libraries are only logged from WARNING on, and similar records are suppressed for a while.
    ``secrets`` are masked wherever they occur.
    """
    import structlog

    as_json = fmt == "json" or (fmt == "auto" and not sys.stderr.isatty())
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.stdlib.PositionalArgumentsFormatter(),
    ]
    renderer: structlog.typing.Processor
    if as_json:
        renderer = structlog.processors.JSONRenderer()
    else:
        renderer = structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), pad_event_to=0, exception_formatter=structlog.dev.plain_traceback
        )
    last: list[structlog.typing.Processor] = [
        *([] if level == "debug" else [_shorten]),
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.processors.format_exc_info,
        _Mask(secrets),
        renderer,
    ]
    handler = _StderrHandler()
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=shared, processors=last))
    if level != "debug":
        handler.addFilter(LibraryFilter())
    structlog.configure(
        processors=[*shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
    )
    _install(handler, level)


def defer_logging(level: Level, fmt: Format, secrets: Iterable[str] = ()) -> None:
    """Postpone `set_up_logging` until the first record, because structlog is slow to import.

    It is for short commands, which do not use structlog's own loggers.
    """

    class Deferred(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if level != "debug" and is_library(record) and _is_ignored(record.getMessage()):
                return
            set_up_logging(level, fmt, secrets)
            logging.getLogger().handle(record)

    _install(Deferred(), level)


def _install(handler: logging.Handler, level: Level) -> None:
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.captureWarnings(True)
    if level != "debug":
        # gRPC's core has no logger and writes to stderr directly. Its relevant errors are also raised in Python.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    quiet = logging.WARNING if level != "debug" else logging.DEBUG
    for name in LIBRARIES:
        logging.getLogger(name).setLevel(quiet)
    # mode's timers warn when a checkpoint takes longer than their interval, which is harmless.
    logging.getLogger("mode.timers").setLevel(logging.ERROR)


class _StderrHandler(logging.StreamHandler[TextIO]):
    """Writes to the current `sys.stderr`: progress bars replace it, so that they stay below all other lines."""

    def __init__(self) -> None:
        logging.Handler.__init__(self)

    @property
    def stream(self) -> TextIO:  # type: ignore[override]
        return sys.stderr


class _Mask:
    """A processor that masks secrets in all texts of an event."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self._configured = frozenset(secrets)
        self._found = 0
        self._secrets = self._forms()

    def _forms(self) -> list[str]:
        # Libraries show requests as the repr of bytes.
        known = self._configured | FOUND_SECRETS
        texts = {form for s in known if s for form in (s, repr(s)[1:-1], repr(s.encode())[2:-1])}
        return sorted(texts, key=len, reverse=True)

    def __call__(self, logger: Any, method: str, event: "EventDict") -> "EventDict":
        return {n: self._masked(v) if isinstance(v, str) and n not in _NO_TEXT else v for n, v in event.items()}

    def _masked(self, value: str) -> str:
        if self._found != len(FOUND_SECRETS):
            self._found = len(FOUND_SECRETS)
            self._secrets = self._forms()
        for secret in self._secrets:
            value = value.replace(secret, MASKED)
        return mask_credentials(value)


def _shorten(logger: Any, method: str, event: "EventDict") -> "EventDict":
    """Add the number of suppressed similar records, and remove the traceback of errors that explain themselves."""
    record = event["_record"]
    if suppressed := getattr(record, "suppressed", 0):
        event["suppressed"] = suppressed
    error = (event.get("exc_info") or (None, None))[1]
    if is_library(record) and (is_server_unavailable(error) or isinstance(error, FluvialError)):
        del event["exc_info"]
        event["error"] = f"{type(error).__name__}: {error}"
    return event
