"""Writes the logins and statements of a MySQL connection to the API's access log.

A line has neither the text of a statement nor the user name: either can contain a secret.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from fluvial.base.web.access_log import begin_request
from fluvial.serving.api.mysql.stream import PacketStream

_VERB = re.compile(r"\s*(select|with|from|show|describe|set|use|begin|commit|rollback|kill)\b", re.I)


@dataclass(slots=True)
class AccessLogEntry:
    """What a line says. ``status`` is ``ok``, the number of a MySQL error, or ``disconnected``."""

    method: str
    status: str | int = "disconnected"


@dataclass(frozen=True, slots=True)
class ConnectionLog:
    """Writes the lines of one connection, if it ``is_enabled``."""

    stream: PacketStream
    client: str
    connection_id: int
    is_enabled: bool

    @contextmanager
    def request(self, method: str) -> Iterator[AccessLogEntry]:
        """Log a login or statement at the end of a block, with the name of the API key that was checked in the block.

        The block sets the ``status`` of the yielded entry.
        """
        write = begin_request()
        request = AccessLogEntry(method)
        sent_before = self.stream.sent_bytes
        try:
            yield request
        finally:
            if self.is_enabled:
                write(
                    client=self.client,
                    protocol="mysql",
                    connection=self.connection_id,
                    method=request.method,
                    status=request.status,
                    bytes=self.stream.sent_bytes - sent_before,
                )


def method_of(statement: str) -> str:
    """Return the first word of a statement if it is a known keyword, otherwise ``QUERY``."""
    verb = _VERB.match(statement)
    return verb[1].upper() if verb else "QUERY"
