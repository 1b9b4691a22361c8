"""Keeps a command from changing anything after it has lost its lease.

The lease belongs to the context of the command, which its tasks and `asyncio.to_thread` inherit. So the few functions through
which all changes pass can check it, whichever step calls them. Services and commands that only read have no lease.
"""

from collections.abc import Collection, Mapping
from contextvars import ContextVar
from typing import Protocol


class Fence(Protocol):
    """The part of a `CommandLease` that guards changes."""

    def require(self) -> None:
        """Return if no other command can have taken the lease."""

    def write(self, topic: str, values: Mapping[str, bytes]) -> None:
        """Store values by key, unless another command has taken the lease."""

    def delete_topics(self, topics: Collection[str]) -> bool:
        """Delete topics, but none that another command creates later. Return False if Kafka cannot delete by id."""


CURRENT_LEASE: ContextVar[Fence | None] = ContextVar("lease", default=None)


def require_lease() -> None:
    """Call this directly before a change that Kafka cannot fence. It only blocks if the last renewal is overdue.

    Raises:
        LeaseLostError: this command has had the lease, and another one has taken it.
        TransportError: Kafka does not answer, so it is unknown who has the lease.
    """
    if (lease := CURRENT_LEASE.get()) is not None:
        lease.require()


def write_fenced(topic: str, values: Mapping[str, bytes]) -> None:
    """Store values by key in a transaction, which Kafka refuses once another command has the lease. Blocking.

    Raises:
        LeaseLostError, TransportError: see `require_lease`.
    """
    lease = CURRENT_LEASE.get()
    assert lease is not None, f"a command that writes to {topic} must run in `hold_command_lease`"
    lease.write(topic, values)
