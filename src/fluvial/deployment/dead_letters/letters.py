"""Reads dead letters from Kafka, and has the types with which commands filter, summarize and redrive them.

A letter's "stage" names the part of processing that has failed. A letter is never changed. Instead, a `Resolution` records that
it was redriven or discarded, or that a rebuilt table has accepted its record. Without a resolution, a letter is "open".
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from fluvial.base.formats.avro.schema import DatumReader, load_schema
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.division import remove_division_number
from fluvial.base.formats.versions import DEAD_LETTER_RESOLUTION
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.dead_letters import EXPRESSION_ERROR, RECEIVE_STAGE, ROW_TOO_LARGE
from fluvial.base.transport.erased import read_erased
from fluvial.base.transport.messages import Offsets, PlainRecord, columns_of
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.ranges import read_range
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.errors import FluvialError, SchemaError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX
from fluvial.stream_apps.plan.graph import DEAD_LETTER

SUFFIX = ".dead-letter"
BATCH_BYTES = 4 << 20
# They fit into the queue of a producer.
RESOLUTIONS_PER_WRITE = 50_000
REPORT_ERRORS = (EXPRESSION_ERROR, ROW_TOO_LARGE)
TOO_LARGE_TO_KEEP = "the payload was too large for the dead-letter topic"
# Headers of every record that was sent again. They remain on it if it fails again.
FROM_HEADER = "fluvial-redriven-from"
TIMES_HEADER = "fluvial-redriven-times"
AT_HEADER = "fluvial-redriven-at"
TIMESTAMP_HEADER = "fluvial-redriven-timestamp"
PROVENANCE = frozenset({FROM_HEADER, TIMES_HEADER, AT_HEADER, TIMESTAMP_HEADER})

State = Literal["open", "failed again", "redriven", "discarded"]
STATES: tuple[State, ...] = ("open", "failed again", "redriven", "discarded")


class DeadLetterError(FluvialError):
    """A dead letter cannot be found, read or sent again."""


@dataclass(frozen=True, slots=True)
class RedriveFailure:
    """Why a dead letter would fail again. Failures of one ``kind`` are counted together."""

    kind: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.kind}: {self.detail}" if self.detail else self.kind


@dataclass(frozen=True, slots=True, order=True)
class RecordId:
    """The record of a dead letter. The timestamp (epoch ms) distinguishes topics that were recreated under one name."""

    topic: str
    partition: int
    offset: int
    timestamp: int

    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]@{self.offset}"


@dataclass(frozen=True, slots=True)
class StoredDeadLetter:
    """A dead letter as stored. ``rejected_ms`` (epoch ms) is when it was written.

    ``left_out`` is the size of a payload that was too large to be copied; ``payload`` is then None.
    """

    record: RecordId
    key: bytes | None
    payload: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    stage: str
    error_type: str
    error_message: str
    rejected_ms: int
    left_out: int = 0

    @property
    def is_report(self) -> bool:
        """Whether it describes a row that a view leaves out. Then its payload is JSON, and not the record."""
        return self.error_type in REPORT_ERRORS

    @property
    def identity(self) -> tuple[RecordId, str]:
        """The value that is equal for repetitions of a letter. Reports include their message, as one record can cause many."""
        return self.record, self.error_message if self.is_report else ""

    @property
    def unsendable_reason(self) -> RedriveFailure | None:
        """Why the letter has no record that could be sent again; None if it has one."""
        if self.is_report:
            return RedriveFailure(
                f"aggregate, {self.error_type}",
                "it only reports a row that a view leaves out; correct the view, and discard it",
            )
        if self.stage == RECEIVE_STAGE:
            return RedriveFailure(
                f"{self.stage}, {self.error_type}",
                "it is an MQTT message; correct the cause, send its rejected values again, and discard it",
            )
        return RedriveFailure(TOO_LARGE_TO_KEEP) if self.left_out else None

    @property
    def attempts(self) -> int:
        """How often the record had been redriven before it failed."""
        text = (dict(self.headers).get(TIMES_HEADER) if self.headers else None) or b""
        return int(text) if re.fullmatch(rb"[0-9]{1,9}", text) else 0

    @property
    def origin(self) -> str:
        """The record that failed first, before any redrive."""
        first = dict(self.headers).get(FROM_HEADER)
        return first.decode(errors="replace") if first else str(self.record)

    @property
    def cause(self) -> str:
        """The error message without record and topic."""
        text = self.error_message.removeprefix(f"cannot {'compute' if self.is_report else self.stage} {self.record}: ")
        return text.removesuffix(f"; kept in {remove_division_number(self.record.topic)}{SUFFIX}")


@dataclass(frozen=True, slots=True)
class Resolution:
    """How a dead letter was handled: when (epoch ms), why (discarded), and how often so far (redriven).

    A rebuild can make a table accept the record, and a later one can drop it again. ``changed_in`` has the table's generations in
    which these happened, by turns. The letter counts as discarded while the table has the record, and as open otherwise.
    """

    state: Literal["redriven", "discarded", "open"]
    at: int
    reason: str = ""
    times: int = 0
    changed_in: tuple[int, ...] = ()

    @property
    def is_from_rebuilds(self) -> bool:
        """Whether only rebuilds have changed the letter's state, and no user has redriven or discarded it."""
        return self.state == "open" or bool(self.changed_in)


Resolutions = Mapping[RecordId, Resolution]


def state_of(letter: StoredDeadLetter, resolutions: Resolutions) -> State:
    """Return the state of a dead letter."""
    resolution = resolutions.get(letter.record)
    if resolution is not None and resolution.state != "open":
        return resolution.state
    return "failed again" if letter.attempts else "open"


@dataclass(frozen=True, slots=True)
class DeadLetterFilter:
    """Selects dead letters that match all given conditions.

    ``since`` (inclusive) and ``until`` (exclusive) are the records' timestamps in Kafka, in epoch ms. ``errors`` are
    error types or parts of the message, ignoring case. ``at`` contains pairs of partition and offset.
    """

    partitions: frozenset[int] = frozenset()
    at: frozenset[tuple[int, int]] = frozenset()
    stages: frozenset[str] = frozenset()
    errors: tuple[str, ...] = ()
    since: int | None = None
    until: int | None = None
    states: frozenset[str] = frozenset()

    @property
    def everything(self) -> bool:
        """Whether there is no condition except states."""
        return self == DeadLetterFilter(states=self.states)

    def matches(self, letter: StoredDeadLetter, state: State) -> bool:
        """Whether a dead letter matches."""
        p = letter.record
        return (
            (not self.states or state in self.states)
            and (not self.partitions or p.partition in self.partitions)
            and (not self.at or (p.partition, p.offset) in self.at)
            and (not self.stages or letter.stage in self.stages)
            and (self.since is None or p.timestamp >= self.since)
            and (self.until is None or p.timestamp < self.until)
            and (not self.errors or any(_same_error(e, letter) for e in self.errors))
        )


def _same_error(text: str, letter: StoredDeadLetter) -> bool:
    given = text.casefold()
    return given == letter.error_type.casefold() or given in letter.error_message.casefold()


def parse_at(text: str) -> tuple[int, int]:
    """Parse ``PARTITION:OFFSET``.

    Raises:
        DeadLetterError: the text has another form.
    """
    match = re.fullmatch(r"(\d{1,9})[:@](\d{1,18})", text)
    if match is None:
        raise DeadLetterError(f"invalid record {text!r}", hint="use PARTITION:OFFSET, e.g. 1:7268")
    return int(match[1]), int(match[2])


class Deduplicator:
    """Removes repeated dead letters: a restarted worker may reject the same records again."""

    def __init__(self) -> None:
        self.repeats = 0
        self._seen: set[tuple[RecordId, str]] = set()

    def __call__(self, letter: StoredDeadLetter) -> bool:
        """Whether this is the first dead letter of its record."""
        if letter.identity in self._seen:
            self.repeats += 1
            return False
        self._seen.add(letter.identity)
        return True


@dataclass(slots=True)
class DeadLetterGroup:
    """Dead letters of one topic, stage and error type (optionally also partition), counted by state.

    ``first`` and ``last`` are the least and the greatest timestamp of their records. ``example`` is the cause of one letter.
    """

    topic: str
    stage: str
    error_type: str
    example: str
    first: int
    last: int
    partitions: dict[int, int] = field(default_factory=dict)
    states: dict[State, int] = field(default_factory=lambda: dict.fromkeys(STATES, 0))

    @property
    def records(self) -> int:
        """The number of dead letters."""
        return sum(self.states.values())


class DeadLetterSummary:
    """Groups of dead letters, and the newest ``keep`` of them."""

    def __init__(self, keep: int, *, by_partition: bool = False) -> None:
        self.groups: dict[tuple[Any, ...], DeadLetterGroup] = {}
        self._newest: list[tuple[StoredDeadLetter, State]] = []
        self._keep = keep
        self._by_partition = by_partition

    def add(self, letter: StoredDeadLetter, state: State) -> None:
        """Add one dead letter."""
        p = letter.record
        key = (p.topic, letter.stage, letter.error_type, p.partition if self._by_partition else -1)
        group = self.groups.get(key)
        if group is None:
            group = DeadLetterGroup(p.topic, letter.stage, letter.error_type, letter.cause, p.timestamp, p.timestamp)
            self.groups[key] = group
        group.first, group.last = min(group.first, p.timestamp), max(group.last, p.timestamp)
        group.partitions[p.partition] = group.partitions.get(p.partition, 0) + 1
        group.states[state] += 1
        if self._keep:
            self._newest.append((letter, state))
        if len(self._newest) > 2 * self._keep + 1000:
            self._newest = self._cut()

    @property
    def records(self) -> int:
        """The number of dead letters."""
        return sum(g.records for g in self.groups.values())

    @property
    def newest(self) -> list[tuple[StoredDeadLetter, State]]:
        """The newest dead letters by the records' timestamps, oldest first."""
        return self._cut()

    def _cut(self) -> list[tuple[StoredDeadLetter, State]]:
        ordered = sorted(self._newest, key=lambda pair: (pair[0].record.timestamp, pair[0].record))
        return ordered[-self._keep :] if self._keep else []


def resolution_key(record: RecordId) -> bytes:
    """Encode a record's identity as the key of its resolution."""
    return f"{record} {record.timestamp}".encode()


def record_of_key(key: bytes) -> RecordId | None:
    """Parse the key of a resolution; return None if it is invalid."""
    match = re.fullmatch(r"(.+)\[(\d+)\]@(\d+) (-?\d+)", key.decode(errors="replace"))
    return None if match is None else RecordId(match[1], int(match[2]), int(match[3]), int(match[4]))


def provenance(letter: StoredDeadLetter, at_ms: int) -> tuple[tuple[str, bytes | None], ...]:
    """Return the headers for sending a letter again: the original ones, then origin, number of redrives, and times."""
    original = tuple(h for h in letter.headers if h[0] not in PROVENANCE)
    added = (
        (FROM_HEADER, letter.origin.encode()),
        (TIMES_HEADER, str(letter.attempts + 1).encode()),
        (AT_HEADER, str(at_ms).encode()),
        (TIMESTAMP_HEADER, _first_timestamp(letter)),
    )
    return (*original, *added)


def _first_timestamp(letter: StoredDeadLetter) -> bytes:
    return dict(letter.headers).get(TIMESTAMP_HEADER) or str(letter.record.timestamp).encode()


def in_batches(letters: Iterable[StoredDeadLetter], size: int) -> Iterable[Sequence[StoredDeadLetter]]:
    """Yield letters in batches of one topic, at most ``size`` letters and about 4 MiB of payload each, in order."""
    batch: list[StoredDeadLetter] = []
    held = 0
    for letter in letters:
        if batch and (len(batch) >= size or held >= BATCH_BYTES or batch[0].record.topic != letter.record.topic):
            yield batch
            batch, held = [], 0
        batch.append(letter)
        held += len(letter.payload or b"")
    if batch:
        yield batch


class DeadLetterLog:
    """Reads dead letters and resolutions from Kafka. Blocking.

    ``unreadable`` counts records that are not dead letters, ``first_unreadable`` describes the first of them.
    """

    def __init__(self, kafka: KafkaSettings, registry: Registry) -> None:
        self._kafka = kafka
        self._admin = KafkaAdmin.connect(kafka)
        self._reader = DatumReader(load_schema(DEAD_LETTER), registry.by_id)
        self._handled = ControlTopic[Any](
            kafka, kafka.topic(HANDLED_DEAD_LETTERS_TOPIC), resolution_value, parse_resolution
        )
        self.unreadable = 0
        self.first_unreadable = ""

    def topics(self, only: Iterable[str] = ()) -> dict[str, int]:
        """Return the topics that have a dead-letter topic, with its partition count. ``only`` limits the result to some of them.

        Raises:
            DeadLetterError: a topic has no dead-letter topic.
            TransportError: Kafka does not answer.
        """
        known = self._admin.metadata().topics
        own = [name for name in sorted(known) if name.startswith(self._kafka.topic_prefix) and name.endswith(SUFFIX)]
        counts = {name.removesuffix(SUFFIX): len(known[name].partitions) for name in own}
        names = [remove_division_number(self._kafka.topic(n.removesuffix(SUFFIX))) for n in only]
        for name in names:
            if name not in counts:
                hint = f"topics with dead letters: {', '.join(counts)}" if counts else "run `fluvial init`"
                raise DeadLetterError(f"topic {name} has no dead-letter topic", hint=hint)
        return {n: counts[n] for n in names} if names else counts

    def sources_of(self, topics: Iterable[str]) -> dict[str, int]:
        """Return the external sources of some topics, each with the partition count of its dead-letter topic.

        Raises:
            TransportError: Kafka does not answer.
        """
        names = {topic + SOURCE_SUFFIX for topic in topics}
        return {name: partitions for name, partitions in self.topics().items() if name in names}

    def letters(
        self, topics: Mapping[str, int], upto: Offsets | None = None, seen: Offsets | None = None
    ) -> Iterator[StoredDeadLetter]:
        """Yield every dead letter that is not erased, including repeated ones, in order per record key.

        Stores the end offset of each partition in ``seen``. If these are passed as ``upto`` later, nothing newer is
        read.

        Raises:
            TransportError: Kafka does not answer.
            RegistryUnavailableError: the registry does not answer.
        """
        filled = self._non_empty(topics)
        erased = read_erased(self._kafka, [t + SUFFIX for t in filled]) if filled else {}
        gone = {place: frozenset(offsets.tolist()) for place, offsets in erased.items()}
        for topic, partitions in topics.items():
            if topic not in filled:
                continue
            name = topic + SUFFIX
            ranges = {at: (0, None if upto is None else upto.get((name, at), 0)) for at in range(partitions)}
            for partition, record in read_range(self._kafka, name, ranges):
                if seen is not None:
                    seen[name, partition] = record.offset + 1
                if record.offset in gone.get((name, partition), ()):
                    continue
                letter = self._parse_letter(record, f"{name}[{partition}]")
                if letter is None:
                    self.unreadable += 1
                else:
                    yield letter

    def read_letter(self, queue: str, partition: int, offset: int) -> StoredDeadLetter | None:
        """Return the letter at an offset of a dead-letter topic; None if it is gone or unreadable. Raises like `letters`."""
        records = list(read_range(self._kafka, queue, {partition: (offset, offset + 1)}))
        return self._parse_letter(records[0][1], f"{queue}[{partition}]") if records else None

    def find_first_open(self, ends: Mapping[PartitionId, int]) -> dict[PartitionId, int]:
        """Return the offset of the first open letter before the end of each partition of a dead-letter topic, if it has one.

        A record that cannot be read counts as open. Raises like `letters`.
        """
        names = {name for name, _ in ends}
        resolutions = self.resolutions(name.removesuffix(SUFFIX) for name in names)
        erased = read_erased(self._kafka, names)
        offsets = {}
        for (name, partition), end in ends.items():
            erased_offsets = frozenset(map(int, erased.get((name, partition), ())))
            for _, record in read_range(self._kafka, name, {partition: (0, end)}):
                if record.offset in erased_offsets or record.value is None:
                    continue
                letter = self._parse_letter(record, f"{name}[{partition}]")
                if letter is None or state_of(letter, resolutions) in ("open", "failed again"):
                    offsets[name, partition] = record.offset
                    break
        return offsets

    def _non_empty(self, topics: Mapping[str, int]) -> set[str]:
        """Return the topics that have dead letters. Most have none, and reading each of them would take time."""
        places = [(t + SUFFIX, p) for t, n in topics.items() for p in range(n)]
        first = self._admin.first_offsets(places)
        last = self._admin.end_offsets(places)
        return {at[0].removesuffix(SUFFIX) for at in last if last[at] > first[at]}

    def resolutions(self, topics: Iterable[str]) -> dict[RecordId, Resolution]:
        """Return the newest resolution of every handled record of the given topics.

        Raises:
            TransportError: Kafka does not answer.
        """
        names = set(topics)
        resolutions = ((record_of_key(key.encode()), resolution) for key, resolution in self._handled.read_all())
        return {
            record: resolution
            for record, resolution in resolutions
            if record and resolution and remove_division_number(record.topic) in names
        }

    def store_resolutions(self, resolutions: Resolutions) -> None:
        """Record how some dead letters were handled. No redrive may run meanwhile.

        Raises:
            TransportError: Kafka does not accept them.
        """
        records = sorted(resolutions)
        for first in range(0, len(records), RESOLUTIONS_PER_WRITE):
            part = records[first : first + RESOLUTIONS_PER_WRITE]
            self._handled.write({resolution_key(record).decode(): resolutions[record] for record in part})

    def _parse_letter(self, record: PlainRecord, location: str) -> StoredDeadLetter | None:
        if record.value is None:
            return None
        try:
            d = self._reader.read(record.value)
        except SchemaError as e:
            self.first_unreadable = self.first_unreadable or f"{location}@{record.offset}: {e.message[:60]}"
            return None
        return StoredDeadLetter(
            RecordId(d["topic"], d["partition"], d["offset"], d["timestamp"]),
            d["key"],
            d["payload"],
            tuple((h["name"], h["value"]) for h in d["headers"]),
            d["stage"],
            d["error_type"],
            d["error_message"],
            record.timestamp,
            d["payload_left_out"],
        )


def parse_resolution(value: bytes | None) -> Resolution | None:
    """Parse the value of a resolution's record; return None if it is invalid."""
    try:
        m = DEAD_LETTER_RESOLUTION.parse(value or b"", HANDLED_DEAD_LETTERS_TOPIC)
        resolution = Resolution(m["state"], int(m["at"]), str(m.get("reason", "")), int(m.get("times", 0)))
        return replace(resolution, changed_in=tuple(m.get("changed_in", ())))
    except ValueError, KeyError, TypeError:
        return None


def resolution_value(resolution: Resolution) -> bytes:
    """Encode a resolution as the value of its record."""
    fields = {"state": resolution.state, "at": resolution.at, "reason": resolution.reason, "times": resolution.times}
    return json.dumps(fields | ({"changed_in": resolution.changed_in} if resolution.changed_in else {})).encode()


@dataclass(frozen=True, slots=True)
class TopicConfig:
    """A topic's partition count, whether it assigns timestamps (LogAppendTime), and its retention (None: unlimited)."""

    partitions: int
    log_append_time: bool
    retention_ms: int | None

    def timestamp(self, original: int, now: int) -> int:
        """Return the timestamp (epoch ms) for a record that is sent again now: the original one, if possible.

        Retention goes by timestamps: a record older than the retention could be deleted before it is read.
        """
        too_old = self.retention_ms is not None and original < now - self.retention_ms
        return now if self.log_append_time or too_old or original <= 0 else original


class TopicConfigs:
    """Reads the configuration of topics from Kafka, once per topic. Blocking."""

    def __init__(self, kafka: KafkaSettings) -> None:
        self._admin = KafkaAdmin.connect(kafka)
        self._known: dict[str, TopicConfig] = {}

    def get(self, topic: str) -> TopicConfig:
        """Return the configuration of a topic.

        Raises:
            DeadLetterError: the topic does not exist.
            TransportError: Kafka does not answer.
        """
        if topic not in self._known:
            self._known[topic] = self._read(topic)
        return self._known[topic]

    def _read(self, topic: str) -> TopicConfig:
        if (shape := self._admin.topic_shapes([topic]).get(topic)) is None:
            raise DeadLetterError(f"topic {topic} no longer exists", hint="discard its dead letters")
        config = self._admin.topic_config(topic)
        retention_ms = int(config["retention.ms"])
        deletes = "delete" in config["cleanup.policy"] and retention_ms >= 0
        log_append_time = config["message.timestamp.type"] == "LogAppendTime"
        return TopicConfig(shape.partitions, log_append_time, retention_ms if deletes else None)


def records_of(letters: Sequence[StoredDeadLetter], timestamps: Sequence[int]) -> RecordColumns:
    """Return the original records of dead letters of one topic, in the form in which the transport fetches them."""
    first = letters[0].record
    records = [
        PlainRecord(x.record.offset, timestamp, x.key, x.payload, x.headers)
        for x, timestamp in zip(letters, timestamps, strict=True)
    ]
    return columns_of(first.topic, first.partition, records, letters[-1].record.offset + 1)
