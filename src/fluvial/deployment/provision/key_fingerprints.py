"""The fingerprints of a deployment's pseudonym keys. With another key, one person would get two pseudonyms.

Gateways, feeds, imports and copiers replace private values by pseudonyms, using the secret keys in a local file. The first such
process records the fingerprints (hashes) of its keys in a topic. Every later process must have these keys in the same order, and
records any that follow them: that is a rotation. Of two records that contradict each other, the first counts.
"""

import hashlib
import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from fluvial.base.formats.versions import KEY_FINGERPRINTS
from fluvial.base.transport.admin import KafkaAdmin, admin_client, partitions_of
from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.ranges import read_range
from fluvial.deployment.provision.topics import create_missing_topics, topic_spec
from fluvial.errors import TransportError
from fluvial.producers.convert.privacy import (
    LOST,
    PSEUDONYM,
    PseudonymKey,
    PseudonymKeyError,
    fields_of_topic,
    read_key_lines,
)
from fluvial.settings import KafkaSettings, Settings

FINGERPRINTS_TOPIC = "fluvial.pseudonym-keys"
# At each end of a partition, so many offsets are searched for pseudonyms of keys that nobody has recorded.
SEARCHED_OFFSETS = 5_000


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """Identifies a key without revealing it. A key that was lost before it was recorded has no ``digest``."""

    name: str
    digest: str

    def matches(self, line: "Fingerprint") -> bool:
        """Whether a line of a key file has this key, or declares it lost."""
        return line.name == self.name and (line.digest == self.digest or "" in (line.digest, self.digest))


def claim_pseudonym_keys(settings: Settings, topics: Collection[str]) -> None:
    """Check and record the keys before events are published to some topics, if these have pseudonyms. Blocking.

    Raises:
        PseudonymKeyError: the deployment uses other keys.
        ProvisioningError, TransportError: Kafka does not answer, or denies access.
    """
    private_topics = {place.strip().rpartition(":")[0] for place in settings.gateway.pseudonyms.split(",")} - {""}
    if not any(fields_of_topic(settings.gateway.pseudonyms, topic) for topic in topics):
        return
    kafka, path = settings.kafka, settings.gateway.pseudonym_keys
    recorded = _read_fingerprints(kafka)
    if recorded:
        _require_keys(path, recorded)
    else:
        _require_key_of_events(kafka, path, private_topics)
    own = _take_fingerprints(path)
    if len(own) > len(recorded):
        topic = _open_topic(kafka)
        spec = topic_spec(topic.name, kafka, {"cleanup.policy": "delete", "retention.ms": "-1"})
        create_missing_topics(admin_client(kafka), [replace(spec, partitions=1)])
        topic.write({"keys": [*recorded, *own[len(recorded) :]]})
        require_pseudonym_keys(settings)  # another process may have been quicker


def require_pseudonym_keys(settings: Settings) -> None:
    """Raise a `PseudonymKeyError` unless the key file has all recorded keys. Nothing is recorded. Blocking."""
    if recorded := _read_fingerprints(settings.kafka):
        _require_keys(settings.gateway.pseudonym_keys, recorded)


def _open_topic(kafka: KafkaSettings) -> ControlTopic[Sequence[Fingerprint]]:
    name = kafka.topic(FINGERPRINTS_TOPIC)

    def encode(fingerprints: Sequence[Fingerprint]) -> bytes:
        return json.dumps({"keys": list(map(asdict, fingerprints))}).encode()

    def decode(value: bytes) -> Sequence[Fingerprint]:
        return [Fingerprint(key["name"], key["digest"]) for key in KEY_FINGERPRINTS.parse(value, name)["keys"]]

    return ControlTopic(kafka, name, encode, decode)


def _read_fingerprints(kafka: KafkaSettings) -> Sequence[Fingerprint]:
    accepted: Sequence[Fingerprint] = []
    for _, fingerprints in _open_topic(kafka).read_all():
        if fingerprints[: len(accepted)] == accepted:
            accepted = fingerprints
    return accepted


def _take_fingerprints(path: Path) -> list[Fingerprint]:
    """Return one for each line of a key file, which is created if it is missing."""
    return [Fingerprint(key.name, _digest(key)) for key in read_key_lines(path)]


def _digest(key: PseudonymKey) -> str:
    return hashlib.sha256(b"fluvial pseudonym key " + key.secret).hexdigest() if key.secret else ""


def _require_keys(path: Path, recorded: Sequence[Fingerprint]) -> None:
    own = _take_fingerprints(path) if path.exists() else []
    for position, fingerprint in enumerate(recorded):
        if position >= len(own) or not fingerprint.matches(own[position]):
            raise _describe_missing_key(path, fingerprint.name, position)


def _require_key_of_events(kafka: KafkaSettings, path: Path, topics: Collection[str]) -> None:
    """Check the key file against the pseudonyms in the topics. Without recorded fingerprints, only these show the key in use."""
    own_names = {fingerprint.name for fingerprint in _take_fingerprints(path)} if path.exists() else set()
    other_name = None
    with suppress(TransportError):  # a gateway may only be allowed to write
        for name in _list_used_names(kafka, topics):
            if name in own_names:
                return
            other_name = name
    if other_name is not None:
        raise _describe_missing_key(path, other_name, 0)


def _list_used_names(kafka: KafkaSettings, topics: Collection[str]) -> Iterator[str]:
    admin = KafkaAdmin.connect(kafka)
    places = partitions_of(admin.find_partition_counts(topics))
    firsts, ends = admin.first_offsets(places), admin.end_offsets(places)
    for (topic, partition), first in firsts.items():
        end = ends[topic, partition]
        middle = max(first, end - SEARCHED_OFFSETS)
        for offsets in ((middle, end), (first, min(middle, first + SEARCHED_OFFSETS))):
            for _, record in read_range(kafka, topic, {partition: offsets}):
                yield from _find_key_names(record.value or b"")


def _find_key_names(event: bytes) -> Iterator[str]:
    """Yield the names of the keys of an event's pseudonyms.

    In Avro a length precedes each text, and tells a pseudonym from a part of a longer text.
    """
    for match in PSEUDONYM.finditer(event.decode("latin-1")):
        if match.start() and event[match.start() - 1] == 2 * len(match[0]):
            yield match[1]


def _describe_missing_key(path: Path, name: str, position: int) -> PseudonymKeyError:
    problem = f"line {position + 1} of {path} is not that key" if path.exists() else f"{path} does not exist"
    return PseudonymKeyError(
        f"the deployment has pseudonyms of the key {name}, but {problem}",
        hint="set gateway.pseudonym_keys to the file of your gateways, feeds and imports. If that key is lost, "
        f"write `{name} {LOST}` as line {position + 1}, above a new key; everyone then gets a new pseudonym",
    )
