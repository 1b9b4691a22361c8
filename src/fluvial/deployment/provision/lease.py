"""The lease that lets only one command at a time change a deployment.

with hold_command_lease(settings, "fluvial apply"):
    ...                                      # read, plan and change only here

The lease is a record in a Kafka topic, which a background thread renews. Its holder fences the transactions of earlier commands.
Functions that change a server find the lease in the context variable `CURRENT_LEASE`, and check that it is still held.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from confluent_kafka import KafkaError

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.command_lease import RENEWAL_SECONDS, CommandLease
from fluvial.base.transport.fencing import CURRENT_LEASE
from fluvial.base.transport.lease_topic import name_lease_topic
from fluvial.base.transport.registry_outages import wait_out_registry_outages
from fluvial.deployment.provision.topics import ensure_topics, topic_spec
from fluvial.errors import FluvialError, ProvisioningError
from fluvial.settings import Settings

# Most commands end within this time. Behind a long rebuild, a script is better told so.
WAIT_SECONDS = 60.0
_RIGHTS_HINT = "as an administrator, run `fluvial init --rights create`, or grant what `--rights show` lists"
_TRANSACTIONS_HINT = (
    "check Kafka with `fluvial status`. With fewer than three brokers, lower their transaction.state.log.replication.factor "
    "and transaction.state.log.min.isr"
)


@contextmanager
def hold_command_lease(settings: Settings, command: str, wait_seconds: float | None = None) -> Iterator[CommandLease]:
    """Be the only command that changes the deployment during a block. Blocks of one deployment cannot be nested.

    ``command`` is the name that other commands see. The call waits ``wait_seconds`` for the lease, by default `WAIT_SECONDS`.

    Raises:
        LeaseHeldError: another command is still running.
        LeaseLostError: another command has taken over. Each attempted change raises it, and so does the end of the block.
        FluvialError: Kafka does not answer, or denies access.
    """
    lease = CommandLease(settings, command)
    with _explaining_denials():
        _create_topic(settings)
        lease.acquire(WAIT_SECONDS if wait_seconds is None else wait_seconds)
    context_token = CURRENT_LEASE.set(lease)
    try:
        with repeat_in_background(lease.renew, RENEWAL_SECONDS), wait_out_registry_outages():
            with _explaining_denials():
                _fence_predecessors(lease)
            yield lease
            lease.require()  # or what the command has seen and is about to report may be outdated
    except FluvialError:
        lease.raise_if_lost()  # the changes of the next holder make all kinds of steps fail
        raise
    finally:
        CURRENT_LEASE.reset(context_token)
        lease.release()


@contextmanager
def repeat_in_background(attempt: Callable[[], None], seconds: float) -> Iterator[None]:
    """Call a function in a thread at intervals during a block, which may compute for long. Its errors are ignored."""
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.wait(seconds):
            with suppress(FluvialError):
                attempt()

    thread = threading.Thread(target=repeat, name="fluvial-command-lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join(seconds)  # it may be waiting for Kafka


def _create_topic(settings: Settings) -> None:
    name = name_lease_topic(settings)
    admin = KafkaAdmin.connect(settings.kafka)
    if admin.find_partition_counts([name]):
        return
    admin.topic_shapes([name])  # fails if the user may not see it
    # With the broker's timestamps, no writer's clock decides when a record is deleted.
    config = {"cleanup.policy": "delete", "retention.ms": str(DAY_MS), "message.timestamp.type": "LogAppendTime"}
    ensure_topics(admin.client, [replace(topic_spec(name, settings.kafka, config), partitions=1)])


def _fence_predecessors(lease: CommandLease) -> None:
    try:
        lease.fence_others()
    except KafkaRequestError as error:
        error.hint = _TRANSACTIONS_HINT
        raise


@contextmanager
def _explaining_denials() -> Iterator[None]:
    try:
        yield
    except KafkaRequestError as error:
        if not error.is_denied and error.code != KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED:
            raise
        raise ProvisioningError(
            f"Kafka's user may not take the lease, which lets one command at a time change the deployment: {error.message}",
            hint=_RIGHTS_HINT,
        ) from None
