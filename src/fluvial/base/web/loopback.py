"""Services without API keys only serve this machine: detect requests from elsewhere and reject them."""

import ipaddress
import json
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

Message = MutableMapping[str, Any]
Application = Callable[
    [Message, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]], Awaitable[None]
]

# Headers that proxies and CDNs add to forwarded requests; every header that begins with X-Forwarded- counts as well.
# Browsers and command-line clients do not send any of these by themselves.
FORWARDING_HEADERS = frozenset(
    {
        "forwarded", "via", "x-real-ip", "x-client-ip", "x-cluster-client-ip", "x-original-forwarded-for", "x-original-host",
        "x-envoy-external-address", "cdn-loop", "cf-connecting-ip", "cf-ray", "true-client-ip", "fastly-client-ip",
        "x-azure-clientip", "x-amz-cf-id", "x-appengine-user-ip", "fly-client-ip",
    }
)  # fmt: skip
USE_KEYS_HINT = "for remote clients or a proxy, set auth = keys (api.auth, gateway.auth) and run `fluvial keys add`"


@dataclass(frozen=True, slots=True)
class ForwardedRequest:
    """Why a request does not count as local; ``kind`` is the last part of the problem type."""

    kind: str
    title: str
    detail: str

    def problem(self, hint: str) -> bytes:
        """Return RFC 9457 problem details with status 403; ``hint`` is the next step."""
        body = {"type": f"urn:fluvial:problem:{self.kind}", "title": self.title, "status": 403, "detail": self.detail}
        return json.dumps(body | {"next": hint}).encode()


def is_loopback(host: str) -> bool:
    """Return whether a host is only reachable from this machine."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def forwarded_request(headers: Iterable[tuple[str, str]], http_version: str = "1.1") -> ForwardedRequest | None:
    """Return why a request to a loopback address does not come from this machine, or None if it seems to.

    There are two ways from elsewhere. A web page can let its own host name resolve to 127.0.0.1 (DNS rebinding) and read the
    response; such requests contain that host name. And a reverse proxy forwards requests from anywhere. Most proxies add a
    header that shows this. nginx by default sends HTTP/1.0 with ``Connection: close``, which HTTP/1.0 clients have no reason
    to send. A proxy that adds nothing at all cannot be detected.
    """
    given = [(name.lower(), value) for name, value in headers]
    for name, value in given:
        if name in FORWARDING_HEADERS or name.startswith("x-forwarded-"):
            return _forwarded(f"it has the header {name[:64]}")
        if name == "connection" and http_version == "1.0" and value.lower() == "close":
            return _forwarded("HTTP/1.0 with Connection: close, as nginx sends it")
        if name == "host" and value and not is_loopback(_host(value)):
            return ForwardedRequest(
                "foreign-name", "Only local requests are accepted",
                f"the request is for the host {value[:200]}; without API keys, only localhost is accepted",
            )  # fmt: skip
    return None


def loopback_only(app: Application) -> Application:
    """Return an ASGI application that rejects requests from other machines with status 403."""

    async def guarded(
        scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
    ) -> None:
        headers = ((name.decode("latin-1"), value.decode("latin-1")) for name, value in scope.get("headers", ()))
        refusal = forwarded_request(headers, scope["http_version"]) if scope["type"] == "http" else None
        if refusal is None:
            await app(scope, receive, send)
            return
        body = refusal.problem(f"use http://localhost on this machine; {USE_KEYS_HINT}")
        sent = [(b"content-type", b"application/problem+json"), (b"content-length", str(len(body)).encode())]
        await send({"type": "http.response.start", "status": 403, "headers": sent})
        await send({"type": "http.response.body", "body": body})

    return guarded


def _forwarded(sign: str) -> ForwardedRequest:
    return ForwardedRequest(
        "forwarded", "Requests through a proxy need API keys",
        f"the request came through a proxy ({sign}); without API keys, only direct requests from this machine are accepted",
    )  # fmt: skip


def _host(named: str) -> str:
    try:
        return urlsplit(f"//{named}").hostname or ""
    except ValueError:
        return ""
