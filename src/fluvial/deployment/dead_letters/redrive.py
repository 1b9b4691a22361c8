"""Redrives dead letters or discards them, for `fluvial dead-letters`.

A letter is "marked" as handled by a resolution, which is written in the same transaction as the redriven record. A letter without
one is "open". All redrives and discards use the same transactional id. A new one therefore fences the previous one, and Kafka
aborts its open transaction before the resolutions are read. So committed letters are marked, and marked letters are never sent
again.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.messages import Offsets
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.transactions import TransactionalPublisher, fence_publishers
from fluvial.deployment.dead_letters.letters import (
    PROVENANCE,
    DeadLetterError,
    DeadLetterFilter,
    DeadLetterLog,
    DeadLetterSummary,
    Deduplicator,
    RedriveFailure,
    Resolution,
    StoredDeadLetter,
    TopicConfigs,
    in_batches,
    provenance,
    resolution_key,
    resolution_value,
    state_of,
)
from fluvial.deployment.dead_letters.redrive_locks import read_redrive_locks
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX

if TYPE_CHECKING:
    from fluvial.deployment.dead_letters.external import ExternalLetters  # loads all formats

TRANSACTIONAL_ID = "fluvial-dead-letters"
TRANSACTION_SECONDS = 20.0
BATCH = 500
# A record and its topic.
AddressedRecord = tuple[str, ProducerRecord]
OPEN: frozenset[str] = frozenset({"open", "failed again"})


@dataclass(slots=True)
class RedriveOutcome:
    """What a redrive or discard did, or would do. Each selected dead letter counts once.

    ``handled`` were redriven or discarded. The others are skipped: ``failing`` would fail again (number and example by stage and
    error), ``exhausted`` have reached the maximum number of attempts, ``refused`` were rejected by Kafka (reason by record).
    """

    handled: int = 0
    exhausted: int = 0
    failing: dict[str, tuple[int, str]] = field(default_factory=dict)
    refused: dict[str, str] = field(default_factory=dict)

    @property
    def remaining(self) -> int:
        """The number of skipped dead letters."""
        return self.exhausted + sum(count for count, _ in self.failing.values()) + len(self.refused)

    @property
    def total(self) -> int:
        """The number of selected dead letters."""
        return self.handled + self.remaining


class DeadLetterChecker(Protocol):
    """Returns for each of some dead letters of one topic why it would fail again, or None if it would not."""

    def failures(self, letters: Sequence[StoredDeadLetter]) -> Sequence[RedriveFailure | None]: ...


@dataclass(frozen=True, slots=True)
class RedriveRules:
    """Which of the selected dead letters may be sent. Without ``check``, a letter is also sent if it would fail again."""

    max_attempts: int
    check: DeadLetterChecker | None


def summarize(
    log: DeadLetterLog, topics: Mapping[str, int], selection: DeadLetterFilter, summary: DeadLetterSummary
) -> int:
    """Add the selected dead letters to a summary; return the number of repeated ones.

    Raises:
        DeadLetterError, RegistryUnavailableError: Kafka or the registry does not answer.
    """
    resolutions = log.resolutions(topics)
    distinct = Deduplicator()
    for letter in log.letters(topics):
        state = state_of(letter, resolutions)
        if distinct(letter) and selection.matches(letter, state):
            summary.add(letter, state)
    return distinct.repeats


def pending(
    log: DeadLetterLog,
    topics: Mapping[str, int],
    selection: DeadLetterFilter,
    *,
    upto: Offsets | None = None,
    seen: Offsets | None = None,
) -> Iterator[StoredDeadLetter]:
    """Yield each selected dead letter that is open according to the current resolutions, once.

    A first pass stores the end offsets in ``seen``; the second one reads ``upto`` them. So a letter that fails again
    meanwhile is not sent a second time.
    """
    resolutions = log.resolutions(topics)
    distinct = Deduplicator()
    for letter in log.letters(topics, upto=upto, seen=seen):
        state = state_of(letter, resolutions)
        if distinct(letter) and state in OPEN and selection.matches(letter, state):
            yield letter


def sendable(
    letters: Iterable[StoredDeadLetter], rules: RedriveRules, outcome: RedriveOutcome, size: int
) -> Iterable[Sequence[StoredDeadLetter]]:
    """Yield the letters that may be sent, in batches of one topic; count the others in the outcome."""

    def within_attempts() -> Iterable[StoredDeadLetter]:
        for letter in letters:
            if letter.attempts >= rules.max_attempts:
                outcome.exhausted += 1
            else:
                yield letter

    for batch in in_batches(within_attempts(), size):
        reasons = rules.check.failures(batch) if rules.check else [x.unsendable_reason for x in batch]
        for reason in filter(None, reasons):
            count, example = outcome.failing.get(reason.kind, (0, str(reason)))
            outcome.failing[reason.kind] = count + 1, example
        good = [x for x, reason in zip(batch, reasons, strict=True) if reason is None]
        if good:
            yield good


def end_running_redrive(kafka: KafkaSettings) -> None:
    """Return when the present redrive or discard, if any, can commit nothing more. Blocking; raises `TransportError`."""
    fence_publishers(kafka, kafka.id(TRANSACTIONAL_ID))


class DeadLetterHandler:
    """Sends and marks dead letters, with one transaction per call. Blocking; use it as a context manager."""

    def __init__(self, kafka: KafkaSettings, *, external: "ExternalLetters | None" = None) -> None:
        """``external`` is needed to redrive the records of external topics."""
        self._kafka = kafka
        self._external = external
        self._reread_topics: set[str] = set()
        self._resolutions_topic = kafka.topic(HANDLED_DEAD_LETTERS_TOPIC)
        self._now_ms = kafka.clients.now_ms
        self._facts = TopicConfigs(kafka)
        self._admin = KafkaAdmin.connect(kafka)
        self._publisher = TransactionalPublisher(kafka, kafka.id(TRANSACTIONAL_ID), timeout_seconds=TRANSACTION_SECONDS)
        self._runner = asyncio.Runner()

    def __enter__(self) -> "DeadLetterHandler":
        """Fence any other redrive or discard, and wait until its last transaction is committed or aborted.

        Raises:
            DeadLetterError: Kafka refuses transactions, or the topic of the resolutions is missing.
            TransportError: Kafka does not answer.
        """
        if not self._admin.topic_shapes([self._resolutions_topic]):
            raise DeadLetterError(f"topic {self._resolutions_topic} does not exist", hint="run `fluvial init`")
        try:
            self._run("begin", self._publisher.__aenter__())
            # A rebuild that begins after this fences the publisher.
            self._reread_topics = {lock.topic for lock in read_redrive_locks(self._kafka)}
        except BaseException:
            self._runner.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self._runner:
            self._runner.run(self._publisher.__aexit__(None, None, None))

    def redrive(self, letters: Sequence[StoredDeadLetter]) -> dict[str, str]:
        """Send letters of one topic and mark them; return the records that Kafka rejected, with the reasons.

        Raises:
            DeadLetterError: Kafka does not answer, or another redrive or a rebuild has started; this call sent nothing.
        """
        if (topic := letters[0].record.topic) in self._reread_topics:
            raise DeadLetterError(
                f"the table of {topic} is being rebuilt, and may take these records in by itself",
                hint="repeat this command when `fluvial apply` has finished. If that was interrupted, run it again first",
            )
        is_external = self._external is not None and letters[0].record.topic in self._external
        build_records = self._convert if is_external else self._restore
        refused = self._commit(record for letter in letters for record in build_records(letter))
        if not refused:
            return {}
        if len(letters) == 1:
            return {str(letters[0].record): refused}
        # Kafka does not say which record it rejected. Halving the batch finds it, and the others are sent.
        half = len(letters) // 2
        return self.redrive(letters[:half]) | self.redrive(letters[half:])

    def discard(self, letters: Sequence[StoredDeadLetter], reason: str) -> None:
        """Mark letters as discarded.

        Raises:
            DeadLetterError: Kafka rejects the marks, or their transaction fails.
        """
        resolution = Resolution("discarded", self._now_ms(), reason)
        if refused := self._commit(self._resolution(letter, resolution) for letter in letters):
            raise DeadLetterError(
                f"Kafka rejects the marks of discarded dead letters: {refused}",
                hint=f"give a shorter reason, or check the settings of {self._resolutions_topic}",
            )

    def _restore(self, letter: StoredDeadLetter) -> Iterator[AddressedRecord]:
        """Yield the original record of a letter, and its resolution."""
        now = self._now_ms()
        facts = self._facts.get(letter.record.topic)
        record = ProducerRecord(
            letter.key,
            letter.payload,
            tuple(provenance(letter, now)),
            # Into its original partition: there are the other events of its key, whatever partitioner the producer
            # used.
            partition=letter.record.partition if letter.record.partition < facts.partitions else None,
            timestamp=facts.timestamp(letter.record.timestamp, now),
        )
        yield letter.record.topic, record
        yield self._resolution(letter, Resolution("redriven", now, times=letter.attempts + 1))

    def _convert(self, letter: StoredDeadLetter) -> Iterator[AddressedRecord]:
        """Yield the events of an external record for the topic of its copy, and its resolution."""
        assert self._external is not None
        now = self._now_ms()
        conversion = self._external.convert(letter)
        if conversion.errors or letter.payload is None:
            raise DeadLetterError(
                f"{letter.record} cannot be converted: {self._external.failure(letter)}",
                hint="run it again without --unchecked",
            )
        # The record's own headers may name the schema of its original format.
        headers = tuple(header for header in provenance(letter, now) if header[0] in PROVENANCE)
        topic = letter.record.topic.removesuffix(SOURCE_SUFFIX)
        events = conversion.events.spread_over(self._facts.get(topic).partitions)
        for key, value in zip(events.keys.tolist(), events.values.tolist(), strict=True):
            yield topic, ProducerRecord(key, value, headers)
        yield self._resolution(letter, Resolution("redriven", now, times=letter.attempts + 1))

    def _resolution(self, letter: StoredDeadLetter, resolution: Resolution) -> AddressedRecord:
        return self._resolutions_topic, ProducerRecord(resolution_key(letter.record), resolution_value(resolution))

    def _commit(self, records: Iterable[AddressedRecord]) -> str | None:
        """Commit records in one transaction. If Kafka rejects one, commit nothing and return the reason."""
        records_by_topic: dict[str, list[ProducerRecord]] = defaultdict(list)
        for topic, record in records:
            records_by_topic[topic].append(record)
        # Resolutions come last, so that no stray commit request can store them without their records.
        records_by_topic[self._resolutions_topic] = records_by_topic.pop(self._resolutions_topic, [])
        return self._run("commit a transaction", self._publish(records_by_topic))

    async def _publish(self, records_by_topic: Mapping[str, Sequence[ProducerRecord]]) -> str | None:
        if reason := await self._publisher.publish_or_abort(records_by_topic):
            return reason
        failpoints.hit("dead-letters.before-commit")
        await self._publisher.commit()
        failpoints.hit("dead-letters.after-commit")
        return None

    def _run[T](self, what: str, step: Coroutine[Any, Any, T]) -> T:
        try:
            return self._runner.run(step)
        except PublishError as e:
            if self._publisher.is_fenced:
                raise DeadLetterError(
                    "another redrive or discard has replaced this one, a rebuild has ended it, or Kafka was "
                    f"unreachable for more than {TRANSACTION_SECONDS:.0f} s",
                    hint="sent records are marked; run it again after the other command, or when Kafka answers",
                ) from None
            raise DeadLetterError(
                f"cannot {what}: {e.message}", hint="run it again: it continues after the last committed transaction"
            ) from None


def limit_rate(
    batches: Iterable[Sequence[StoredDeadLetter]],
    rate: float | None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterable[Sequence[StoredDeadLetter]]:
    """Yield the batches with pauses, so that at most ``rate`` letters are sent per second; None means no limit."""
    started, done = clock(), 0
    for batch in batches:
        if rate is not None and done / rate > clock() - started:
            sleep(done / rate - (clock() - started))
        yield batch
        done += len(batch)
