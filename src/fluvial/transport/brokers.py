"""A producer's connections to the brokers of a cluster. aiokafka provides TLS, SASL and the encoding of requests."""

import asyncio
import logging
import random
import time
from collections.abc import Mapping
from typing import Any

from aiokafka.conn import AIOKafkaConnection, collect_hosts
from confluent_kafka import KafkaError

from fluvial.settings import KafkaSettings
from fluvial.transport.connection import aiokafka_config

log = logging.getLogger(__name__)

# After this time, a broker that hangs or is unreachable is abandoned for its successor.
REQUEST_SECONDS = 10.0
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.02, 1.0
# Connections break now and then, so only repeated failures are logged, and not each of them.
WARN_AFTER_FAILURES, WARN_SECONDS = 3, 30.0


class NoResponseError(Exception):
    """A broker has not answered; it may or may not have carried out the request."""


def describe_code(code: int) -> str:
    """Return the meaning of an error code in a response."""
    return str(KafkaError(code).str())


def backoff_seconds(failures: int) -> float:
    """Return how long to wait after a number of consecutive failures."""
    return min(MIN_BACKOFF_SECONDS * 2.0 ** min(failures - 1, 16), MAX_BACKOFF_SECONDS)


class Broker:
    """One connection to a broker, which is opened when it is needed. It has one request at a time.

    ``failures`` counts the attempts that have failed since the last response.
    """

    def __init__(self, host: str, port: int, options: Mapping[str, Any]) -> None:
        self.address = host, port
        self.failures = 0
        self._options = options
        self._connection: AIOKafkaConnection | None = None
        self._turn = asyncio.Lock()
        self._warned_at = float("-inf")

    @property
    def is_connected(self) -> bool:
        """Whether a request can be sent at once."""
        return self._connection is not None and bool(self._connection.connected())

    async def request(self, request: Any = None) -> Any:
        """Send one of aiokafka's requests and return the response; without a request, only connect.

        Raises:
            NoResponseError: the connection is closed then.
        """
        async with self._turn:
            try:
                if self._connection is None or not self._connection.connected():
                    self._abort()
                    self._connection = AIOKafkaConnection(*self.address, **self._options)
                    await self._connection.connect()
                if request is None:
                    return None
                response = await self._connection.send(request)
            except asyncio.CancelledError:
                self._abort()
                raise
            except Exception as e:  # noqa: BLE001 — aiokafka raises anything, for example if a server is not a broker
                self._abort()
                raise self._note_failure(e) from None
            self.failures = 0
            return response

    def close(self) -> None:
        """Disconnect; the socket is closed in the next iteration of the event loop."""
        self._abort()

    def _abort(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            # Closing alone would wait until a broker that hangs has read the rest of the request.
            if connection._writer is not None:
                connection._writer.transport.abort()
            connection.close()

    def _note_failure(self, error: Exception) -> NoResponseError:
        self.failures += 1
        reason = f"no answer within {REQUEST_SECONDS:.0f} s" if isinstance(error, TimeoutError) else str(error)
        message = f"{self.address[0]}:{self.address[1]}: {reason or type(error).__name__}"
        if self.failures >= WARN_AFTER_FAILURES and time.monotonic() >= self._warned_at + WARN_SECONDS:
            self._warned_at = time.monotonic()
            log.warning("cannot publish to Kafka at %s; retrying", message)
        return NoResponseError(message)


class Brokers:
    """The brokers of a cluster. Records have connections of their own, so that other requests never wait behind them."""

    def __init__(self, kafka: KafkaSettings) -> None:
        """Do not connect yet.

        Raises:
            SettingsError: a setting is missing, contradicts another, or names a file that cannot be read.
        """
        options = aiokafka_config(kafka)
        self._bootstrap = [(host, port) for host, port, _ in collect_hosts(options.pop("bootstrap_servers"))]
        options["max_idle_ms"] = options.pop("connections_max_idle_ms")
        self._options = options | {"client_id": "fluvial", "request_timeout_ms": 1000 * REQUEST_SECONDS}
        self._addresses: dict[int, tuple[str, int]] = {}
        self._leaders: dict[tuple[str, int], Broker] = {}
        self._others: dict[tuple[str, int], Broker] = {}

    def update(self, brokers: list[tuple[Any, ...]]) -> None:
        """Replace the list of brokers by that of a metadata response."""
        self._addresses = {node: (host, port) for node, host, port, *_ in brokers}

    def leader(self, node: int) -> Broker | None:
        """Return the connection for records to a node; None if the cluster has no such node at present."""
        return self._broker(self._leaders, self._addresses[node]) if node in self._addresses else None

    def at(self, host: str, port: int) -> Broker:
        """Return the connection for other requests to a broker."""
        return self._broker(self._others, (host, port))

    def any(self) -> Broker:
        """Return a connection for a request that every broker can answer.

        It is a random one of those with the fewest failures: a broker that is cut off from the others gives outdated answers.
        """
        candidates = [self.at(*address) for address in {*self._bootstrap, *self._addresses.values()}]
        random.shuffle(candidates)
        return min(candidates, key=self._failures)

    async def close(self) -> None:
        """Close all connections."""
        for broker in (*self._leaders.values(), *self._others.values()):
            broker.close()
        await asyncio.sleep(0)

    def _failures(self, broker: Broker) -> int:
        leader = self._leaders.get(broker.address)
        return broker.failures + (0 if leader is None else min(leader.failures, 1))

    def _broker(self, brokers: dict[tuple[str, int], Broker], address: tuple[str, int]) -> Broker:
        if address not in brokers:
            brokers[address] = Broker(*address, self._options)
        return brokers[address]
