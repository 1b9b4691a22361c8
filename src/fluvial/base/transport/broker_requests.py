"""Single requests over connections of aiokafka, where librdkafka's admin client cannot be used.

The functions block, make one attempt, and raise `KafkaException` if a broker refuses or does not answer in time.
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from io import BytesIO
from typing import Any

from aiokafka import errors
from aiokafka.client import CoordinationType
from aiokafka.conn import collect_hosts, create_conn
from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.types import CompactString, Schema
from confluent_kafka import KafkaError, KafkaException

from fluvial.base.transport.connection import aiokafka_config
from fluvial.settings import KafkaSettings

TEXT = CompactString("utf-8")
_UUID_BYTES = 16


class Uuid:
    """The type of topic ids, which aiokafka lacks."""

    @classmethod
    def encode(cls, value: bytes) -> bytes:
        """Return the bytes of an id."""
        return value

    @classmethod
    def decode(cls, data: BytesIO) -> bytes:
        """Read an id."""
        return data.read(_UUID_BYTES)

    @classmethod
    def repr(cls, value: bytes) -> str:
        """Format an id for aiokafka's log."""
        return value.hex()


def define_struct(*fields: tuple[str, Any]) -> Any:
    """Return the schema of a structure in a "flexible" version of Kafka's protocol (KIP-482), without any tagged fields."""
    return Schema(*fields, tagged_fields=())


def ask_broker(kafka: KafkaSettings, address: tuple[str, int], request: Any, timeout_seconds: float) -> Any:
    """Return the response of the broker at a host and port."""

    async def ask() -> Any:
        async with _connected(*address, _build_options(kafka, timeout_seconds)) as connection:
            return await connection.send(request)

    return _run(ask())


def ask_coordinator(kafka: KafkaSettings, group: str, request: Any, timeout_seconds: float) -> Any:
    """Ask a bootstrap broker for the current coordinator of a group, send the request there, and return the response."""

    async def ask() -> Any:
        options = _build_options(kafka, timeout_seconds)
        host, port, _ = collect_hosts(options["bootstrap_servers"], randomize=True)[0]
        async with _connected(host, port, options) as connection:
            coordinator = await connection.send(FindCoordinatorRequest(group, CoordinationType.GROUP))
            require_success(coordinator.error_code)
            if (coordinator.host, coordinator.port) == (host, port):
                return await connection.send(request)
        async with _connected(coordinator.host, coordinator.port, options) as connection:
            return await connection.send(request)

    return _run(ask())


def require_success(error_code: int) -> None:
    """Raise the error that a response has, if any."""
    if error_code:
        raise KafkaException(KafkaError(error_code))


def _run(asking: Coroutine[Any, Any, Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:  # the calling thread may have an event loop
        return pool.submit(asyncio.run, asking).result()


def _build_options(kafka: KafkaSettings, timeout_seconds: float) -> dict[str, Any]:
    return aiokafka_config(kafka) | {"request_timeout_ms": int(1000 * timeout_seconds)}


@asynccontextmanager
async def _connected(host: str, port: int, client_options: Mapping[str, Any]) -> AsyncIterator[Any]:
    options = dict(client_options)
    del options["bootstrap_servers"], options["connections_max_idle_ms"]
    try:
        connection = await create_conn(host, port, **options)
        try:
            yield connection
        finally:
            await asyncio.wait([connection.close()], timeout=options["request_timeout_ms"] / 1000)
    except TimeoutError:
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"{host}:{port} does not answer")) from None
    except (OSError, errors.KafkaError) as error:
        raise KafkaException(KafkaError(KafkaError._TRANSPORT, f"{host}:{port}: {error}")) from None
