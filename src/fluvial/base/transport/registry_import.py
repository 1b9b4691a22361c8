"""Imports Confluent's client of the registry without Authlib, which would take most of that time.

The client needs Authlib only to request tokens by itself, but fluvial gives it its own. A user's module in the same process
can still use that feature: Authlib is then imported at the first call.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any

from fluvial.base import own_process

_AUTHLIB_CLIENTS = "authlib.integrations.httpx_client"


def _defer_class(name: str) -> Callable[..., Any]:
    def create(*arguments: Any, **options: Any) -> Any:
        return getattr(import_module(_AUTHLIB_CLIENTS), name)(*arguments, **options)

    return create


@contextmanager
def _deferring_authlib() -> Iterator[None]:
    # Another program may be importing Authlib in one of its threads.
    if own_process.started_ns is None or _AUTHLIB_CLIENTS in sys.modules:
        yield
        return
    stand_in = ModuleType(_AUTHLIB_CLIENTS)
    vars(stand_in).update({name: _defer_class(name) for name in ("OAuth2Client", "AsyncOAuth2Client")})
    sys.modules[_AUTHLIB_CLIENTS] = stand_in
    try:
        yield
    finally:
        del sys.modules[_AUTHLIB_CLIENTS]


with _deferring_authlib():
    from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
    from confluent_kafka.schema_registry.error import SchemaRegistryError

__all__ = ["Schema", "SchemaRegistryClient", "SchemaRegistryError"]
