"""Validation of the versions of lookups that clients send. They take the same way as events, but have other rules."""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.base.transport.registry import Registry
from fluvial.pipelines.declare.lookups import VALID_FROM, Lookup
from fluvial.pipelines.lookups.preparation import complete_versions, new_record_keys, version_fields, version_privacy
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.row_schemas import version_schema
from fluvial.producers.convert.objects import ObjectReader
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.validation import EventValidator, KeyPrefix, ValidatedBatch
from fluvial.producers.gateway.writer_schemas import CachedSchemas
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class VersionValidator(EventValidator):
    """Validates the versions of one lookup. Those without ``valid_from`` are valid from their receipt on. Thread-safe."""

    def __init__(
        self,
        topic: str,
        lookup: Lookup,
        schema_id: int,
        schemas: SchemaSource,
        privacy: PrivacyRules = NO_PRIVACY_RULES,
    ) -> None:
        schema = version_schema(lookup)
        super().__init__(
            topic,
            schema,
            key=lookup.key,
            event_time=VALID_FROM,
            not_empty=frozenset({lookup.key}),
            encoder=Encoder(schema, schema_id),
            decoder=Decoder(schema, schemas),
            max_ahead_ms=0,
            privacy=privacy,
        )
        self.fields = version_fields(lookup)
        self._objects = ObjectReader(self.fields)
        self._lookup = lookup

    def from_json_lines(self, body: bytes, now_ms: int, *, prefix: KeyPrefix = "") -> None:
        """Return None, so that the lines are parsed and passed to `from_objects`."""

    def from_columns(
        self,
        columns: Mapping[str, Column],
        now_ms: int,
        invalid: InvalidRows | None = None,
        *,
        prefix: KeyPrefix = "",
        objects: Sequence[Any] = (),
    ) -> ValidatedBatch:
        """See `EventValidator`."""
        invalid = invalid or InvalidRows(len(columns[self.key]))
        return super().from_columns(
            complete_versions(self._lookup, columns, now_ms, invalid), now_ms, invalid, prefix=prefix
        )

    @property
    def has_event_time(self) -> bool:
        """False: a version may be valid from 1970 on, or from next year."""
        return False

    def _keeps_payloads(self, columns: Mapping[str, Column]) -> bool:
        return False

    def _record_keys(self, columns: Mapping[str, Column]) -> Spans:
        return new_record_keys(len(columns[self.key]))


def version_validators(settings: Settings, catalog: Catalog, registry: Registry) -> dict[str, EventValidator]:
    """Return the validator of every lookup, by the name of its topic without the prefix.

    Raises:
        SettingsError: the file of pseudonym keys is not private.
        SchemaError: a schema is not registered, because `fluvial init` was not run.
    """
    validators: dict[str, EventValidator] = {}
    for lookup in graph_of(catalog).lookups.values():
        topic = settings.kafka.topic(lookup.topic)
        schema_id = registry.schema_id(f"{topic}-value", version_schema(lookup))
        privacy = version_privacy(settings.gateway, catalog, lookup)
        validators[lookup.topic] = VersionValidator(topic, lookup, schema_id, CachedSchemas(registry), privacy)
    return validators
