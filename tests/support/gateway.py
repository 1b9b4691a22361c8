"""A fake gateway with configurable responses, for tests of clients."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from support.http_server import Handler, http_server

Response = tuple[int, dict[str, Any], dict[str, str]]


@dataclass
class FakeGateway:
    """Stores accepted events, and the idempotency keys of requests in ``names``.

    ``respond`` gets the number of the request (from 0) and its events. None accepts all events. "before" and "after" close
    the connection before or after the events are accepted.
    """

    url: str = ""
    respond: Callable[[int, list[Any]], Response | str | None] = lambda number, events: None
    requests: int = 0
    names: list[str] = field(default_factory=list)
    accepted: list[dict[str, Any]] = field(default_factory=list)


@contextmanager
def fake_gateway() -> Iterator[FakeGateway]:
    """Serve on a free local port."""
    fake = FakeGateway()

    class GatewayHandler(Handler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            events = [json.loads(line) for line in body.splitlines()]
            number, fake.requests = fake.requests, fake.requests + 1
            fake.names.append(self.headers["Idempotency-Key"])
            response = fake.respond(number, events)
            if response != "before" and (response is None or isinstance(response, str) or response[0] == 200):
                rejected = {r["index"] for r in response[1]["rejected"]} if isinstance(response, tuple) else set()
                fake.accepted += [e for i, e in enumerate(events) if i not in rejected]
            if isinstance(response, str):
                self.close_connection = True
                self.connection.close()
                return
            status, data, headers = response or (200, {"accepted": len(events), "rejected": []}, {})
            out = json.dumps(data).encode()
            self.send_response(status)
            for name, value in {**headers, "Content-Length": str(len(out))}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(out)

        def handle_one_request(self) -> None:
            try:
                super().handle_one_request()
            except OSError, ValueError:
                self.close_connection = True

    with http_server(GatewayHandler) as fake.url:
        yield fake
