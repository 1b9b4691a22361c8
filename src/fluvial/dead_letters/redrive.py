"""Sending dead letters again and marking them as handled, in one transaction.

All redrives and discards use the same transactional id. A new one therefore fences the previous one, and Kafka aborts
its open transaction before the marks are read. So committed letters are marked, and marked letters are never sent
again.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from confluent_kafka import KafkaError, KafkaException, Producer

from fluvial.dead_letters.external import ExternalLetters
from fluvial.dead_letters.letters import (
    PROVENANCE,
    QUIET,
    TOO_LARGE_TO_KEEP,
    DeadLetterError,
    DeadLetterFilter,
    DeadLetterLog,
    DeadLetterSummary,
    Deduplicator,
    HandledMark,
    StoredDeadLetter,
    TopicConfigs,
    in_batches,
    mark_key,
    mark_value,
    provenance,
    state_of,
)
from fluvial.declare.topics import SOURCE_SUFFIX
from fluvial.diagnostics import failpoints
from fluvial.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.settings import KafkaSettings
from fluvial.transport.admin import admin_client
from fluvial.transport.connection import librdkafka_producer_config
from fluvial.transport.messages import Offsets

TRANSACTIONAL_ID = "fluvial-dead-letters"
TRANSACTION_SECONDS = 20.0
BATCH = 500
T = TypeVar("T")
OPEN: frozenset[str] = frozenset({"open", "failed again"})


@dataclass(slots=True)
class RedriveOutcome:
    """What a redrive or discard did, or would do. Each selected dead letter counts once.

    The others are skipped: ``failing`` would fail again (number and example by stage and error), ``exhausted`` have
    reached the maximum number of attempts, ``refused`` were rejected by Kafka (reason by record).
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
    """Checks whether dead letters of one topic would fail again; see `DeadLetterCheck`."""

    def failures(self, letters: Sequence[StoredDeadLetter]) -> Sequence[str | None]: ...


@dataclass(frozen=True, slots=True)
class RedriveRules:
    """Which of the selected dead letters may be sent. Without ``check``, also those that would fail again."""

    max_attempts: int
    check: DeadLetterChecker | None


def summarize(
    log: DeadLetterLog, topics: Mapping[str, int], wanted: DeadLetterFilter, summary: DeadLetterSummary
) -> int:
    """Add the selected dead letters to a summary; return the number of repeated ones.

    Raises:
        DeadLetterError, RegistryUnavailableError: Kafka or the registry does not answer.
    """
    marks = log.marks(topics)
    distinct = Deduplicator()
    for letter in log.letters(topics):
        state = state_of(letter, marks)
        if distinct(letter) and wanted.matches(letter, state):
            summary.add(letter, state)
    return distinct.repeats


def pending(
    log: DeadLetterLog,
    topics: Mapping[str, int],
    wanted: DeadLetterFilter,
    *,
    upto: Offsets | None = None,
    seen: Offsets | None = None,
) -> Iterator[StoredDeadLetter]:
    """Yield each selected dead letter that is open according to the current marks, once.

    A first pass stores the end offsets in ``seen``; the second one reads ``upto`` them. So a letter that fails again
    meanwhile is not sent a second time.
    """
    marks = log.marks(topics)
    distinct = Deduplicator()
    for letter in log.letters(topics, upto=upto, seen=seen):
        state = state_of(letter, marks)
        if distinct(letter) and state in OPEN and wanted.matches(letter, state):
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
        reasons = rules.check.failures(batch) if rules.check else [_no_payload(x) for x in batch]
        for reason in filter(None, reasons):
            error = reason.partition(":")[0]
            count, example = outcome.failing.get(error, (0, reason))
            outcome.failing[error] = count + 1, example
        good = [x for x, reason in zip(batch, reasons, strict=True) if reason is None]
        if good:
            yield good


def _no_payload(letter: StoredDeadLetter) -> str | None:
    return TOO_LARGE_TO_KEEP if letter.left_out else None


class DeadLetterHandler:
    """Sends and marks dead letters, with one transaction per call. Blocking; use it as a context manager."""

    def __init__(
        self,
        kafka: KafkaSettings,
        *,
        external: ExternalLetters | None = None,
        now_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        """``external`` is needed to redrive the records of external topics."""
        self._external = external
        self._marks_topic = kafka.topic(HANDLED_DEAD_LETTERS_TOPIC)
        self._now_ms = now_ms
        self._failed: KafkaError | None = None
        self._facts = TopicConfigs(kafka)
        self._admin = admin_client(kafka, QUIET)
        config = (
            librdkafka_producer_config(kafka)
            | QUIET
            | {
                "transactional.id": kafka.id(TRANSACTIONAL_ID),
                "transaction.timeout.ms": int(TRANSACTION_SECONDS * 1000),
                "partitioner": "murmur2_random",
                "linger.ms": 5,
            }
        )
        self._producer = Producer(config)

    def __enter__(self) -> "DeadLetterHandler":
        """Fence any other redrive or discard, and wait until its last transaction is committed or aborted.

        Raises:
            DeadLetterError: Kafka does not answer, or the topic of the marks is missing.
        """
        known = self._try("begin", lambda: self._admin.list_topics(timeout=30).topics)
        if self._marks_topic not in known:
            raise DeadLetterError(f"topic {self._marks_topic} does not exist", hint="run `fluvial init`")
        self._try("begin", lambda: self._producer.init_transactions(30))
        return self

    def __exit__(self, *_: object) -> None:
        self._producer.purge()
        self._producer.flush(5)

    def redrive(self, letters: Sequence[StoredDeadLetter]) -> dict[str, str]:
        """Send letters of one topic and mark them; return the records that Kafka rejected, with the reasons.

        Raises:
            DeadLetterError: Kafka does not answer, or another redrive has started; this call sent nothing.
        """
        is_external = self._external is not None and letters[0].record.topic in self._external
        refused = self._transaction(letters, self._send_events if is_external else self._resend)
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
            DeadLetterError: see `redrive`.
        """
        mark = HandledMark("discarded", self._now_ms(), reason)
        self._transaction(letters, lambda letter: self._put_mark(letter, mark))

    def _resend(self, letter: StoredDeadLetter) -> None:
        now = self._now_ms()
        facts = self._facts.get(letter.record.topic)
        self._producer.produce(
            letter.record.topic,
            value=letter.payload,
            key=letter.key,
            # Into its original partition: there are the other events of its key, whatever partitioner the producer
            # used.
            partition=letter.record.partition if letter.record.partition < facts.partitions else -1,
            timestamp=facts.timestamp(letter.record.timestamp, now),
            headers=list(provenance(letter, now)),
            on_delivery=self._delivered,
        )
        self._put_mark(letter, HandledMark("redriven", now, times=letter.attempts + 1))

    def _send_events(self, letter: StoredDeadLetter) -> None:
        """Send the events of an external record to the topic of its copy."""
        assert self._external is not None
        now, conversion = self._now_ms(), self._external.convert(letter)
        if conversion.errors or letter.payload is None:
            raise DeadLetterError(
                f"{letter.record} cannot be converted: {self._external.failure(letter)}",
                hint="run it again without --unchecked",
            )
        # The record's own headers may name the schema of its original format.
        headers = [header for header in provenance(letter, now) if header[0] in PROVENANCE]
        topic = letter.record.topic.removesuffix(SOURCE_SUFFIX)
        for key, value in zip(conversion.events.keys.tolist(), conversion.events.values.tolist(), strict=True):
            self._producer.produce(topic, value=value, key=key, headers=headers, on_delivery=self._delivered)
        self._put_mark(letter, HandledMark("redriven", now, times=letter.attempts + 1))

    def _put_mark(self, letter: StoredDeadLetter, mark: HandledMark) -> None:
        self._producer.produce(
            self._marks_topic, mark_value(mark), mark_key(letter.record), on_delivery=self._delivered
        )

    def _delivered(self, error: KafkaError | None, _: object) -> None:
        if error is not None and self._failed is None:
            self._failed = error

    def _transaction(self, letters: Sequence[StoredDeadLetter], put: Callable[[StoredDeadLetter], None]) -> str | None:
        """Commit the records that ``put`` produces. If Kafka rejects one, commit nothing and return the reason."""
        self._failed = None
        self._try("begin a transaction", self._producer.begin_transaction)
        try:
            for letter in letters:
                put(letter)
                self._producer.poll(0)
            self._producer.flush(TRANSACTION_SECONDS)
        except KafkaException as e:
            self._failed = e.args[0]
        if self._failed is not None and self._failed.code() in (
            KafkaError.MSG_SIZE_TOO_LARGE,
            KafkaError.INVALID_TIMESTAMP,
            KafkaError.INVALID_RECORD,
        ):
            why = str(self._failed.str())
            self._try("abort a transaction", lambda: self._producer.abort_transaction(30))
            return why
        failpoints.hit("dead-letters.before-commit")
        self._try("commit a transaction", lambda: self._producer.commit_transaction(30))
        failpoints.hit("dead-letters.after-commit")
        return None

    def _try(self, what: str, call: Callable[[], T]) -> T:
        deadline = time.monotonic() + 60
        while True:
            try:
                return call()
            except KafkaException as e:
                error = e.args[0]
                if error.code() in (KafkaError._FENCED, KafkaError.PRODUCER_FENCED, KafkaError.INVALID_PRODUCER_EPOCH):
                    raise DeadLetterError(
                        "another redrive or discard has replaced this one, or Kafka was unreachable for more than "
                        f"{TRANSACTION_SECONDS:.0f} s",
                        hint="sent records are marked; run it again after the other command, or when Kafka answers",
                    ) from None
                if error.retriable() and time.monotonic() < deadline:
                    continue
                if error.txn_requires_abort():
                    self._producer.abort_transaction(30)
                raise DeadLetterError(
                    f"cannot {what}: {error.str()}",
                    hint="run it again: it continues after the last committed transaction",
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
