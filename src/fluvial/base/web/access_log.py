"""The access log of the gateway and the API, and their failed logins.

A line has the name of the API key, but never the key itself, query parameters or bodies.
"""

import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

import structlog

from fluvial.base.web.keys import Grant
from fluvial.base.web.loopback import Application, Message

log = structlog.get_logger("fluvial.access")

MAX_PATH_LENGTH, MAX_NAME_LENGTH = 500, 100

# Who has sent the current request: the name of the API key, and of the user behind a proxy with single sign-on.
_caller: ContextVar[dict[str, str]] = ContextVar("caller")


def begin_request() -> Callable[..., None]:
    """Return a function that logs the current request, which has its own task, with further fields and its duration."""
    began, caller = time.perf_counter(), {"key": "-"}
    _caller.set(caller)
    return lambda **fields: log.info("request", **caller, **fields, ms=round(1000 * (time.perf_counter() - began), 1))


def access_log(app: Application) -> Application:
    """Return an ASGI application that logs every request when its response has ended."""

    async def logged(
        scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
    ) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        write, status, sent = begin_request(), 499, 0

        async def counting(message: Message) -> None:
            nonlocal status, sent
            status = message.get("status", status)
            sent += len(message.get("body", b""))
            await send(message)

        try:
            await app(scope, receive, counting)
        finally:
            client = (scope.get("client") or ("-",))[0]
            write(
                client=client, method=scope["method"], path=scope["path"][:MAX_PATH_LENGTH], status=status, bytes=sent
            )

    return logged


def log_user(name: str) -> None:
    """Add a user to the current request's line in the access log."""
    _caller.get({})["user"] = name[:MAX_NAME_LENGTH]


def observed_logins[C: str | None](
    authenticate: Callable[[C], Grant | None], count_failure: Callable[[], object]
) -> Callable[[C], Grant | None]:
    """Return a function that authenticates in the same way, names the caller in the access log, and counts wrong keys."""

    def observed(credentials: C) -> Grant | None:
        grant = authenticate(credentials)
        if grant is not None:
            _caller.get({})["key"] = grant.name
        elif credentials:
            count_failure()
        return grant

    return observed
