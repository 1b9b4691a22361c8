"""The topic that says which command has the lease.

Kafka has no conditional write. So each record names the offset that its writer expects, and only counts if it has got that
offset. That is a compare-and-set: of all writers that have seen the same end of the topic, one succeeds.
"""

import getpass
import json
import os
import socket
import uuid
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any, Self

from confluent_kafka import KafkaError, Producer

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.formats.versions import COMMAND_LEASE
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError, kafka_errors
from fluvial.base.transport.connection import librdkafka_producer_config
from fluvial.base.transport.drivers import open_producer
from fluvial.base.transport.ranges import read_range
from fluvial.processes import ProcessId, identify, name_pid_namespace
from fluvial.settings import KafkaSettings, Settings

POLL_SECONDS = 0.2
# If a poll takes longer, this process or Kafka has stood still. That says nothing about the holder.
MAX_POLL_SECONDS = 1.0
# This many offsets are read at a time, from the end backwards.
TAIL_OFFSETS = 16
_KEY = b"lease"


def name_lease_topic(settings: Settings) -> str:
    """Return the topic with the lease of the settings' worker group."""
    return settings.kafka.topic(f"{settings.worker.group}.lease")


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """One run of a command.

    Attributes:
        token: a random id that tells this run from others in the same process.
        since_ms: when the run began, by its own clock. It is only shown to users.
        session_seconds: others may take over after it has been silent for this long.
        pid_namespace: where ``pid`` is valid; empty if that is unknown.
        process_started: when the process began, which tells it from a later process with the same ``pid``.
    """

    token: str
    command: str
    user: str
    host: str
    pid: int
    since_ms: int
    session_seconds: float
    pid_namespace: str
    process_started: str

    @classmethod
    def for_this_process(cls, command: str, kafka: KafkaSettings) -> Self:
        """Describe a command that starts now."""
        pid_namespace = name_pid_namespace()
        process = identify(os.getpid()) if pid_namespace else None
        return cls(
            token=uuid.uuid4().hex,
            command=command,
            user=_name_user(),
            host=socket.gethostname(),
            pid=os.getpid(),
            since_ms=1_000 * int(kafka.clients.wall_clock()),
            session_seconds=kafka.session_seconds,
            pid_namespace=pid_namespace if process else "",
            process_started=process.started if process else "",
        )

    @property
    def has_ended(self) -> bool:
        """Whether its process is known to be gone. That needs the same machine, container and user."""
        is_visible = bool(self.pid_namespace) and (self.pid_namespace, self.user) == (
            name_pid_namespace(),
            _name_user(),
        )
        return is_visible and identify(self.pid) != ProcessId(self.pid, self.process_started)

    def as_json(self) -> dict[str, object]:
        """Return what commands show of it."""
        since = iso_from_ms(self.since_ms)
        return {"command": self.command, "user": self.user, "host": self.host, "pid": self.pid, "since": since}

    def __str__(self) -> str:
        return f"`{self.command}` ({self.user}@{self.host}, pid {self.pid}, since {iso_from_ms(self.since_ms)})"


def _name_user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container may run under a number without a name
        return str(os.getuid())


@dataclass(frozen=True, slots=True)
class LeaseState:
    """The holder and offset of the last record that counts, and the end of the topic. ``holder`` is None if the lease is free."""

    holder: LeaseHolder | None = None
    offset: int = -1
    end: int = 0


def decode_lease(value: bytes, topic: str) -> tuple[int | None, LeaseHolder | None]:
    """Return the offset that a record must have to count, and its holder.

    Raises:
        UnknownFormatError: a newer release has written it.
    """
    fields = COMMAND_LEASE.parse(value, topic)
    return fields.get("offset"), LeaseHolder(**fields["holder"]) if fields.get("holder") else None


class LeaseTopic:
    """Reads and writes the lease. Thread-safe and blocking; methods raise `TransportError`."""

    def __init__(self, kafka: KafkaSettings, name: str) -> None:
        self.name = name
        self._kafka = kafka
        self._place = name, 0
        self._admin = KafkaAdmin.connect(kafka)

    def read(self) -> LeaseState:
        """Return the present state. If the topic is missing, or the user may not see it, the lease counts as free."""
        if not self._admin.find_partition_counts([self.name]):
            return LeaseState()
        first = self._admin.first_offsets([self._place])[self._place]
        end = self._read_end()
        for tail_end in range(end, first, -TAIL_OFFSETS):
            tail = {0: (max(first, tail_end - TAIL_OFFSETS), tail_end)}
            for _, record in reversed(list(read_range(self._kafka, self.name, tail))):
                expected_offset, holder = decode_lease(record.value or b"{}", self.name)
                if expected_offset == record.offset:
                    return LeaseState(holder, record.offset, end)
        return LeaseState(end=end)

    def wait_for_write(self, state: LeaseState, seconds: float) -> LeaseState:
        """Return the state after the next record that counts. Give up after some seconds, or when the holder has ended."""
        offset = state.offset
        silent_seconds = 0.0
        while state.holder and state.offset == offset and silent_seconds < seconds and not state.holder.has_ended:
            polled_at = self._kafka.clients.clock()
            self._kafka.clients.sleep(POLL_SECONDS)
            if self._read_end() != state.end:
                state = self.read()
            silent_seconds += min(self._kafka.clients.clock() - polled_at, MAX_POLL_SECONDS)
        return state

    def compare_and_set(self, end: int, holder: LeaseHolder | None) -> bool:
        """Store a holder, or None for a release, provided that the topic still ends at ``end``. Return whether it did.

        After False or an error, only `read` shows the outcome, because a request may have been repeated.
        """
        reports: list[tuple[KafkaError | None, Any]] = []
        value = json.dumps({"offset": end, "holder": asdict(holder) if holder else None}).encode()
        action = f"write to {self.name}"
        with kafka_errors(action):
            self._producer.produce(self.name, value, _KEY, partition=0, on_delivery=lambda *one: reports.append(one))
            while not reports:  # at the latest, it times out
                self._producer.flush(POLL_SECONDS)
        [(error, message)] = reports
        if error is not None:
            raise KafkaRequestError(action, error)
        return bool(message.offset() == end)

    @cached_property
    def _producer(self) -> Producer:
        timeout_ms = int(1000 * self._kafka.request_timeout_seconds)
        options = {"message.timeout.ms": timeout_ms, "linger.ms": 0, "log_level": 2}
        return open_producer(self._kafka, librdkafka_producer_config(self._kafka) | options)

    def _read_end(self) -> int:
        return self._admin.end_offsets([self._place])[self._place]
