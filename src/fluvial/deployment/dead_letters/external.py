"""Checks and converts the dead letters of external topics, for a redrive.

The copier's dead letters keep the original record, and name as their topic the copy's name plus `SOURCE_SUFFIX`. fluvial never
writes to an external topic, so a redrive cannot send such a record back. It converts the record again, and publishes the result
to the copy.
"""

from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.registry import Registry
from fluvial.deployment.dead_letters.letters import TOO_LARGE_TO_KEEP, RedriveFailure, StoredDeadLetter
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.producers.external.conversion import Conversion, Converter, new_converter
from fluvial.producers.external.positions import read_positions
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX
from fluvial.stream_apps.plan.graph import Catalog


class ExternalLetters:
    """Converts dead letters by the current declarations. Its methods raise `RegistryUnavailableError`."""

    def __init__(self, settings: Settings, catalog: Catalog, registry: Registry) -> None:
        self._settings, self._catalog, self._registry = settings, catalog, registry
        self._topics = {topic.name + SOURCE_SUFFIX: topic for topic in catalog.external_topics()}
        self._converters: dict[str, Converter] = {}

    def __contains__(self, topic: str) -> bool:
        """Return whether the topic of a dead letter's record stands for an external one."""
        return topic in self._topics

    def failure(self, letter: StoredDeadLetter) -> RedriveFailure | None:
        """Return why a letter would fail again; None if it would not."""
        if letter.payload is None:
            return RedriveFailure(
                TOO_LARGE_TO_KEEP if letter.left_out else "the record was not kept, because it has private fields"
            )
        errors = self.convert(letter).errors
        return RedriveFailure(f"{errors[0].stage}, {errors[0].error_type}", errors[0].message) if errors else None

    def convert(self, letter: StoredDeadLetter) -> Conversion:
        """Return the events, or the errors, that the record of a letter gives under the current declarations."""
        record = letter.record
        if record.topic not in self._converters:
            topic = self._topics[record.topic]
            claim_pseudonym_keys(self._settings, [topic.name])
            self._converters[record.topic] = new_converter(self._settings, self._catalog, self._registry, topic)
            for position in read_positions(self._settings.kafka, [topic.name]).values():
                self._converters[record.topic].adopt_encodings(position.encodings)
        plain = PlainRecord(record.offset, record.timestamp, letter.key, letter.payload, letter.headers)
        return self._converters[record.topic].convert(
            columns_of(record.topic, record.partition, [plain], record.offset + 1)
        )
