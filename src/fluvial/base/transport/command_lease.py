"""The lease that lets one command at a time change a deployment.

The holder appends records with its name to the lease topic, each as a compare-and-set on the end of that topic. A "successor" is
the command that takes the lease next. A holder takes these steps:

    acquire    wait until the lease is free, or its holder has been silent for ``kafka.session_seconds``. Then take it, and
               fence the transactional id that all commands share
    renew      every second
    require    before a change, make sure that the last renewal is so recent that nobody can have taken over
    write      in a transaction, which Kafka refuses after a successor has fenced the id
    release    at the end. The lease of a killed command ends by its silence

Each process only measures durations with its own clock. A lease is only lost if another command takes it, so a command goes on
after an outage of Kafka. `fluvial.deployment.provision.lease` holds a lease during a block.
"""

import logging
import math
from collections.abc import Collection, Mapping
from contextlib import suppress

from confluent_kafka import KafkaError, KafkaException, Producer

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError, kafka_errors
from fluvial.base.transport.connection import librdkafka_producer_config
from fluvial.base.transport.drivers import open_producer
from fluvial.base.transport.lease_topic import LeaseHolder, LeaseTopic, name_lease_topic
from fluvial.base.transport.producer import START_LOOKUP_SECONDS, START_LOOKUPS
from fluvial.base.transport.topic_deletion import request_deletion
from fluvial.errors import LeaseHeldError, LeaseLostError, TransportError
from fluvial.settings import Settings

log = logging.getLogger(__name__)

RENEWAL_SECONDS = 1.0
# A renewal permits changes for this share of ``kafka.session_seconds``. The rest is time for a change to arrive.
TRUSTED_SHARE = 1 / 3
# How long `require` retries while Kafka does not answer. A publisher waits just as long.
OUTAGE_SECONDS = 120.0
COORDINATOR_SECONDS = 30.0
# How long a command that only reads waits for a renewal, to tell whether the holder is still running.
GLANCE_SECONDS = 3.0
WRITE_ATTEMPTS = 3


def name_transactional_id(settings: Settings) -> str:
    """Return the transactional id that all commands of a worker group share."""
    return settings.kafka.id(f"{settings.worker.group}.lease")


def find_running_command(settings: Settings) -> LeaseHolder | None:
    """Return the command that has the lease and still renews it. Blocking; raises `TransportError`."""
    topic = LeaseTopic(settings.kafka, name_lease_topic(settings))
    state = topic.read()
    later_state = topic.wait_for_write(state, GLANCE_SECONDS)
    return later_state.holder if later_state.offset != state.offset else None


class CommandLease:
    """The lease of one run of a command, in an existing topic. Blocking; methods raise `TransportError`.

    Any thread may renew and require it. That needs no lock, because each write is a compare-and-set.
    """

    def __init__(self, settings: Settings, command: str) -> None:
        self._kafka = settings.kafka
        self._transactional_id = name_transactional_id(settings)
        self._topic = LeaseTopic(settings.kafka, name_lease_topic(settings))
        self._holder = LeaseHolder.for_this_process(command, settings.kafka)
        self._end = 0
        self._renewed_at = (-math.inf, -math.inf)
        self._loss: str | None = None

    def acquire(self, wait_seconds: float) -> None:
        """Take the lease. Call `fence_others` before anything is read.

        Raises:
            LeaseHeldError: another command still renews it after ``wait_seconds``.
        """
        deadline = self._kafka.clients.clock() + wait_seconds
        awaited_holder = None
        state = self._topic.read()
        while state.holder != self._holder:
            previous_offset = state.offset
            if state.holder is not None and not state.holder.has_ended:
                if state.holder != awaited_holder:
                    awaited_holder = state.holder
                    log.warning("waiting for %s: one command at a time changes the deployment", awaited_holder)
                state = self._topic.wait_for_write(state, state.holder.session_seconds)
            if state.holder is None or state.offset == previous_offset:
                if state.holder is not None and not state.holder.has_ended:
                    log.warning("%s no longer answers, so this command takes over", state.holder)
                self._end = state.end
                if self._try_write(self._holder):
                    return
                state = self._topic.read()
            elif self._kafka.clients.clock() >= deadline:
                raise LeaseHeldError(
                    f"{state.holder} is changing the deployment, so this command has changed nothing",
                    hint="repeat it when that one has ended, or stop that one",
                )
        self._end = state.end

    def fence_others(self) -> Producer:
        """End the transactions of all earlier holders for good. Return the only producer that can write now."""
        timeout_ms = int(1000 * self._kafka.request_timeout_seconds)
        options = {
            "transactional.id": self._transactional_id,
            # If the command is killed in a transaction, readers get no later records of its topic for this long.
            "transaction.timeout.ms": timeout_ms,
            "linger.ms": 0,
            "log_level": 0,
        }
        self.require()
        with kafka_errors(f"use the transactional id {self._transactional_id}"):
            producer = open_producer(self._kafka, librdkafka_producer_config(self._kafka) | options)
            for _ in range(START_LOOKUPS):  # after these lookups, librdkafka asks for its producer id without a delay
                with suppress(KafkaException):
                    producer.list_topics(self._topic.name, timeout=START_LOOKUP_SECONDS)
            producer.init_transactions(COORDINATOR_SECONDS)
        return producer

    def renew(self) -> None:
        """Try once to renew the lease.

        Raises:
            LeaseLostError: another command has taken the lease, or its topic is lost.
        """
        self._write_if_held(self._holder)

    def require(self) -> None:
        """Return if no other command can have taken the lease. If the last renewal is too old for that, renew it.

        Raises:
            LeaseLostError: see `renew`.
        """
        deadline = self._kafka.clients.clock() + OUTAGE_SECONDS
        while self._loss or not self._is_trusted:
            try:
                self.renew()
            except TransportError:
                if self._kafka.clients.clock() > deadline:
                    raise
                self._kafka.clients.sleep(RENEWAL_SECONDS)

    def write(self, topic: str, values: Mapping[str, bytes]) -> None:
        """Store values by key in the first partition of a topic, all or none.

        Raises:
            LeaseLostError: see `renew`. If the values were stored nevertheless, the successor has seen them.
        """
        for attempts_left in reversed(range(WRITE_ATTEMPTS)):
            # Each transaction has an epoch of its own, so that a late request to end it cannot end the next transaction.
            producer = self.fence_others()
            # Whoever takes the lease after this renewal fences that epoch.
            self.renew()
            try:
                _commit(producer, topic, values)
            except KafkaRequestError as error:
                # A previous holder may have woken up, and fenced this one before it noticed that it had lost the lease.
                if error.is_denied or not attempts_left:
                    raise
            else:
                return

    def delete_topics(self, topics: Collection[str]) -> bool:
        """Delete some topics by their ids. Return False, and delete nothing, if the brokers are too old for that.

        Raises:
            LeaseLostError: see `renew`.
        """
        admin = KafkaAdmin.connect(self._kafka)
        topic_ids = [shape.id for shape in admin.topic_shapes(topics).values()]
        metadata = admin.metadata()
        # After the ids were read, so that none of them is that of a successor's topic.
        self.require()
        controller = metadata.brokers.get(metadata.controller_id) or next(iter(metadata.brokers.values()))
        request = self._kafka.clients.delete_topics or request_deletion
        with kafka_errors(f"delete {', '.join(sorted(topics))}"):
            return request(self._kafka, (controller.host, controller.port), topic_ids, admin.timeout_seconds)

    def raise_if_lost(self) -> None:
        """Raise `LeaseLostError` if a renewal has shown the loss of the lease. It never blocks."""
        if self._loss is not None:
            raise LeaseLostError(
                f"this command has lost its lease, and changes nothing more: {self._loss}",
                hint="it may have been suspended, or cut off from Kafka; check `fluvial plan`, and repeat it if needed",
            )

    def release(self) -> None:
        """Let the next command begin at once. If Kafka does not answer, the lease ends by its silence."""
        if self._is_trusted:
            with suppress(LeaseLostError, TransportError):
                self._write_if_held(None)
        self._loss = self._loss or "it has ended"  # for its remaining threads

    @property
    def _is_trusted(self) -> bool:
        monotonic_seconds, wall_seconds = self._renewed_at
        # The monotonic clock stands still while the machine sleeps.
        age_seconds = max(
            self._kafka.clients.clock() - monotonic_seconds, self._kafka.clients.wall_clock() - wall_seconds
        )
        return age_seconds < TRUSTED_SHARE * self._holder.session_seconds

    def _write_if_held(self, holder: LeaseHolder | None) -> None:
        while self._loss is None:
            if self._try_write(holder):
                return
            state = self._topic.read()
            if state.holder == self._holder:
                self._end = state.end
            elif state.holder is None:
                self._loss = f"another command has run meanwhile, or {self._topic.name} is lost"
            else:
                self._loss = f"{state.holder} has taken over"
        self.raise_if_lost()

    def _try_write(self, holder: LeaseHolder | None) -> bool:
        end = self._end
        sent_at = self._kafka.clients.clock(), self._kafka.clients.wall_clock()
        if not self._topic.compare_and_set(end, holder):
            return False
        if holder is not None:  # no renewal of another thread may follow a release
            self._end = end + 1
            self._renewed_at = sent_at
        return True


def _commit(producer: Producer, topic: str, values: Mapping[str, bytes]) -> None:
    failures: list[KafkaError] = []

    def note_failure(error: KafkaError | None, _: object) -> None:
        failures.extend([error] if error else [])

    try:
        producer.begin_transaction()
        for key, value in values.items():
            producer.produce(topic, value, key.encode(), partition=0, on_delivery=note_failure)
        failpoints.hit("lease.before-commit")
        producer.commit_transaction(COORDINATOR_SECONDS)
    except KafkaException as error:
        raise KafkaRequestError(f"write to {topic}", failures[0] if failures else error.args[0]) from None
