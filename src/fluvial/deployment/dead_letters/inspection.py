"""The details of a dead letter: its payload, decoded as far as possible, and whether it would be accepted now.

The commands of `fluvial dead-letters` use this. The record is decoded and validated by the current schemas and settings, as a
worker would do it. A "datum" is one Avro value without the schema id before it. The partial decoder, which is for people and not
for workers, limits every value by the available bytes, and lists and nesting by constants, so that hostile data cost nothing.
"""

import json
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.header_ids import SCHEMA_ID_HEADER, schema_id_of
from fluvial.base.transport.dead_letters import RECEIVE_STAGE
from fluvial.base.transport.registry import Registry
from fluvial.deployment.dead_letters.external import ExternalLetters
from fluvial.deployment.dead_letters.letters import (
    DeadLetterError,
    DeadLetterLog,
    RedriveFailure,
    Resolution,
    State,
    StoredDeadLetter,
    TopicConfigs,
    records_of,
    state_of,
)
from fluvial.errors import PipelineError, SchemaError
from fluvial.producers.external.json_format import JsonFormat
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.validation import validate_records

MAX_ITEMS = 100
MAX_DEPTH = 20
MAX_VALUES = 10_000


@dataclass(slots=True)
class PartialDatum:
    """The decoded fields by name, and why decoding stopped (None: the datum was decoded completely)."""

    fields: dict[str, Any] = field(default_factory=dict)
    stopped: str | None = None


@dataclass(frozen=True, slots=True)
class DeadLetterDetails:
    """Details of one dead letter. ``times`` is how often it was written to the dead-letter topic.

    ``schema`` names its schema, or says why none was found (then ``decoded`` is None). ``now`` says whether the record
    would succeed now; ``passes`` is the same as a bool, None if that is unknown.
    """

    letter: StoredDeadLetter
    state: State
    resolution: Resolution | None
    times: int
    schema: str
    decoded: PartialDatum | None
    now: str
    passes: bool | None


class DeadLetterCheck:
    """Decodes and validates dead letters again. Topics that are not declared cannot be checked."""

    def __init__(self, settings: Settings, catalog: Catalog, registry: Registry) -> None:
        self._facts = TopicConfigs(settings.kafka)
        self._max_ahead_ms = int(settings.worker.max_ahead_seconds * 1000)
        self._catalog = catalog
        self._registry = registry
        self._kafka = settings.kafka
        self._plans: dict[str, TopicPlan] = catalog.original.plans() | catalog.plans()
        self._decoders: dict[str, Decoder | None] = {}
        self._external = ExternalLetters(settings, catalog, registry)

    def can_check(self, topic: str) -> bool:
        """Whether records of the topic can be checked: a declaration contains it."""
        return topic in self._external or self._decoder(topic) is not None

    def failures(self, letters: Sequence[StoredDeadLetter]) -> list[RedriveFailure | None]:
        """Return why each letter would fail again; None if it would succeed or cannot be checked. All have one topic.

        Raises:
            RegistryUnavailableError: the registry does not answer.
        """
        if letters[0].record.topic in self._external:
            return [self._external.failure(letter) for letter in letters]
        decoder = self._decoder(letters[0].record.topic)
        reasons = [_permanent_failure(letter) for letter in letters]
        if decoder is None:
            return reasons
        now, facts = self._kafka.clients.now_ms(), self._facts.get(letters[0].record.topic)
        records = records_of(letters, [facts.timestamp(x.record.timestamp, now) for x in letters])
        events = decoder.decode(records)
        errors = list(events.errors)
        plan = self._plans.get(records.topic)
        if plan is not None:
            _, errors = validate_records(records, events, plan, max_ahead_ms=self._max_ahead_ms)
        for e in errors:
            reasons[e.row] = reasons[e.row] or RedriveFailure(f"{e.stage}, {e.error_type}", e.message)
        return reasons

    def _decoder(self, topic: str) -> Decoder | None:
        if topic not in self._decoders:
            try:
                self._decoders[topic] = Decoder(self._catalog.schema_of(topic), self._registry)
            except SchemaError, PipelineError:
                self._decoders[topic] = None
        return self._decoders[topic]


def dead_letter_details(
    log: DeadLetterLog, registry: Registry, check: DeadLetterCheck, topic: str, at: tuple[int, int]
) -> list[DeadLetterDetails]:
    """Return the details of the record ``at`` a partition and offset. There can be several if the topic was recreated.

    Raises:
        DeadLetterError: the record has no dead letter.
        RegistryUnavailableError: the registry does not answer.
    """
    topics = log.topics([topic])
    resolutions = log.resolutions(topics)
    (name,) = topics
    by_identity: dict[Any, tuple[StoredDeadLetter, int]] = {}
    for letter in log.letters(topics):
        if (letter.record.partition, letter.record.offset) == at:
            by_identity[letter.identity] = letter, by_identity.get(letter.identity, (letter, 0))[1] + 1
    if not by_identity:
        raise DeadLetterError(
            f"no dead letter of {name}[{at[0]}]@{at[1]}", hint=f"see `fluvial dead-letters list {name}`"
        )
    out = []
    for letter, times in by_identity.values():
        schema, decoded = _decode_json(letter) or decode_payload(letter.payload, dict(letter.headers), registry)
        resolution = resolutions.get(letter.record)
        if resolution is not None and resolution.state == "open":
            resolution = None
        now, passes = _verdict(letter, check)
        out.append(
            DeadLetterDetails(letter, state_of(letter, resolutions), resolution, times, schema, decoded, now, passes)
        )
    return out


def _permanent_failure(letter: StoredDeadLetter) -> RedriveFailure | None:
    if letter.unsendable_reason:
        return letter.unsendable_reason
    if letter.stage == "aggregate":
        return RedriveFailure(
            f"aggregate, {letter.error_type}",
            "other views would count the event twice; correct the declaration instead",
        )
    return None


def _verdict(letter: StoredDeadLetter, check: DeadLetterCheck) -> tuple[str, bool | None]:
    reason = check.failures([letter])[0]
    if reason is not None:
        return f"would fail again: {reason}", False
    if not check.can_check(letter.record.topic):
        return "unknown: the topic is not declared", None
    if letter.stage in ("process", "write"):
        return "can be decoded; whether Cassandra accepts it is unknown", None
    return "would succeed", True


def _decode_json(letter: StoredDeadLetter) -> tuple[str, PartialDatum | None] | None:
    """Return the format's name and the fields of a payload that is JSON; None if the payload is to be decoded as Avro.

    JSON is tried for MQTT messages, for reports of rows that a view leaves out, and for records of external topics.
    """
    is_message = letter.stage == RECEIVE_STAGE
    if not (is_message or letter.is_report or letter.record.topic.endswith(SOURCE_SUFFIX)):
        return None
    (document,), _ = JsonFormat().decode(records_of([letter], [0]))
    if document is None:
        return ("an MQTT message that is no JSON object", None) if is_message else None
    # Neither control characters in names nor lone surrogates can be printed.
    readable = json.loads(json.dumps(document, ensure_ascii=False).encode(errors="replace"))
    return "JSON", PartialDatum({json.dumps(name, ensure_ascii=False)[1:-1]: value for name, value in readable.items()})


def decode_payload(
    payload: bytes | None, headers: Mapping[str, bytes | None], registry: Registry
) -> tuple[str, PartialDatum | None]:
    """Return a description of a payload's schema, and the payload's fields if the schema is known."""
    header = headers.get(SCHEMA_ID_HEADER)
    if payload is None:
        return "no payload", None
    head, datum = (payload[:5], payload[5:]) if header is None else (header, payload)
    number = schema_id_of(head)
    if number is None:
        return "unknown schema: the payload does not start with a 0 byte and a schema id", None
    try:
        schema = registry.by_id(number)
    except SchemaError as e:
        return str(e), None
    name = schema.get("name", "") if isinstance(schema, Mapping) else str(schema)
    space = f"{schema['namespace']}." if isinstance(schema, Mapping) and "namespace" in schema else ""
    return f"schema id {number}, {space}{name}", read_partial(datum, schema)


class _StopError(Exception):
    pass


def read_partial(datum: bytes, schema: Any) -> PartialDatum:
    """Decode a datum (without its frame) with its writer's record schema, up to the first error."""
    decoded = PartialDatum()
    if not isinstance(schema, Mapping) or schema.get("type") != "record":
        decoded.stopped = "its schema is not a record"
        return decoded
    reader = _PartialReader(datum)
    reader.learn(schema)
    name = ""
    try:
        for f in schema["fields"]:
            name = f["name"]
            decoded.fields[name] = reader.value(f["type"], 0)
        name = ""
        if reader.at < len(datum):
            decoded.stopped = f"{len(datum) - reader.at} more bytes after the last field"
    except _StopError as e:
        decoded.stopped = f"field {name}, byte {reader.at}: {e}"
    except (KeyError, TypeError, ValueError, RecursionError) as e:
        decoded.stopped = f"field {name}, byte {reader.at}: {type(e).__name__}: {e}"
    return decoded


class _PartialReader:
    """Reads Avro values one by one, and raises `_StopError` at invalid or excessive data. ``at`` is the next byte's index."""

    def __init__(self, datum: bytes) -> None:
        self._datum = datum
        self.at = 0
        self._values = 0
        self._named: dict[str, Any] = {}

    def learn(self, schema: Mapping[str, Any]) -> None:
        """Register a named type by its short and its full name."""
        if "name" in schema:
            self._named[schema["name"]] = self._named[f"{schema.get('namespace', '')}.{schema['name']}"] = schema

    def value(self, schema: Any, depth: int) -> Any:
        """Return the next value, of the given type."""
        self._values += 1
        if depth > MAX_DEPTH or self._values > MAX_VALUES:
            raise _StopError("too deep or too many values to show")
        if isinstance(schema, list):
            branch = self._long()
            if not 0 <= branch < len(schema):
                raise _StopError(f"branch {branch} of a union of {len(schema)}")
            return self.value(schema[branch], depth + 1)
        if isinstance(schema, str):
            return self._primitive(schema) if schema not in self._named else self.value(self._named[schema], depth + 1)
        kind = schema["type"]
        self.learn(schema)
        match kind:
            case "record":
                return {f["name"]: self.value(f["type"], depth + 1) for f in schema["fields"]}
            case "array":
                return self._items(lambda: self.value(schema["items"], depth + 1))
            case "map":
                pairs = self._items(lambda: (self._primitive("string"), self.value(schema["values"], depth + 1)))
                return dict(pairs)
            case "enum":
                symbol = self._long()
                if not 0 <= symbol < len(schema["symbols"]):
                    raise _StopError(f"symbol {symbol} of {len(schema['symbols'])}")
                return schema["symbols"][symbol]
            case "fixed":
                return self._take(schema["size"]).hex()
        return self.value(kind, depth + 1)

    def _items(self, one: Any) -> list[Any]:
        out: list[Any] = []
        while count := self._long():
            if count < 0:
                count = -count
                self._long()
            if len(out) + count > MAX_ITEMS:
                raise _StopError(f"{len(out) + count} items, too many to show")
            out += [one() for _ in range(count)]
        return out

    def _primitive(self, kind: str) -> Any:
        match kind:
            case "null":
                return None
            case "boolean":
                return bool(self._take(1)[0])
            case "int" | "long":
                return self._long()
            case "float":
                return struct.unpack("<f", self._take(4))[0]
            case "double":
                return struct.unpack("<d", self._take(8))[0]
            case "string":
                return self._take(self._long()).decode(errors="replace")
            case "bytes":
                return self._take(self._long()).hex()
        raise _StopError(f"unknown type {kind}")

    def _take(self, n: int) -> bytes:
        left = len(self._datum) - self.at
        if not 0 <= n <= left:
            raise _StopError(f"a length of {n}, but only {left} bytes are left")
        self.at += n
        return self._datum[self.at - n : self.at]

    def _long(self) -> int:
        value = shift = 0
        while True:
            if self.at >= len(self._datum):
                raise _StopError("unexpected end of the data")
            byte = self._datum[self.at]
            self.at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return (value >> 1) ^ -(value & 1)
            shift += 7
            if shift > 63:
                raise _StopError("a number longer than 64 bits")
