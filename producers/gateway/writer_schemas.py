"""Fetches the schemas in which senders write Avro from the registry, without blocking the gateway's other requests.

Both classes wrap a `SchemaSource`, which returns a schema by its id. The Avro decoder asks them only for ids that it does not
know yet.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from threading import Lock
from typing import Any
from uuid import UUID

from fluvial.base.formats.avro.schema import RegistryUnavailableError, SchemaSource
from fluvial.producers.convert.named_fields import ReportDropped

REQUEST_SECONDS = 1.0
RETRY_SECONDS = 5.0


class SchemaNotCachedError(Exception):
    """The schema is not cached, and the registry must not block the event loop: call again in a thread."""


class CachedSchemas:
    """A `SchemaSource` that queries another one in threads only, one at a time, and pauses after a failure.

    A request to a registry that does not respond may take 20 s. If all threads waited for it, no request would be
    served.
    """

    def __init__(self, schemas: SchemaSource, clock: Callable[[], float] = time.monotonic) -> None:
        self._schemas = schemas
        self._clock = clock
        self._requesting = Lock()
        self._retry_at = float("-inf")

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the schema of an id.

        Raises:
            SchemaNotCachedError: the call is in the thread of an event loop.
            RegistryUnavailableError: the registry does not respond, or has just failed to.
        """
        if _on_loop():
            raise SchemaNotCachedError
        if not self._requesting.acquire(timeout=REQUEST_SECONDS):
            raise _unavailable(schema_id)
        try:
            if self._clock() < self._retry_at:
                raise _unavailable(schema_id)
            try:
                return self._schemas.by_id(schema_id)
            except RegistryUnavailableError:
                self._retry_at = self._clock() + RETRY_SECONDS
                raise
        finally:
            self._requesting.release()


def _unavailable(schema_id: int | UUID) -> RegistryUnavailableError:
    return RegistryUnavailableError(
        f"the schema registry does not respond, and schema id {schema_id} is unknown", hint="check that it is running"
    )


def _on_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class FurtherFieldReporter:
    """A `SchemaSource` that passes to ``drop`` the fields of a writer's schema that the topic's ``own_schema`` lacks."""

    def __init__(self, schemas: SchemaSource, own_schema: Mapping[str, Any], drop: ReportDropped) -> None:
        self._schemas = schemas
        self._own_names = {name for field in own_schema["fields"] for name in _list_names(field)}
        self._drop = drop

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the schema of an id, and report its fields that the topic does not store."""
        schema = self._schemas.by_id(schema_id)
        fields = schema.get("fields", ()) if isinstance(schema, Mapping) else ()
        self._drop(field["name"] for field in fields if self._own_names.isdisjoint(_list_names(field)))
        return schema


def _list_names(field: Mapping[str, Any]) -> tuple[str, ...]:
    return field["name"], *field.get("aliases", ())
