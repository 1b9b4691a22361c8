"""Gives a new registry the schemas of a lost one, under their former ids.

Not every registry can be told an id, but they number new schemas in turn. So the schemas are registered in the order of their
ids, with *placeholders* between them. A record with the id of a placeholder becomes a dead letter, and is not misread.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fluvial.diagnostics.counts import count_of
from fluvial.errors import SchemaError
from fluvial.formats.avro.decode_program import STAGE
from fluvial.formats.avro.header_ids import WriterSchemas
from fluvial.formats.avro.registry import Registry
from fluvial.formats.avro.schema import StaticSchemas
from fluvial.operations.snapshots.schema_ids import (
    RESTORED_ID,
    TopicSchemas,
    list_unreadable_topics,
    read_recorded_schemas,
    read_schema,
)
from fluvial.settings import Settings
from fluvial.storage.log.bounds import read_logs
from fluvial.storage.log.sources import TopicSource
from fluvial.transport.admin import KafkaAdmin

# It has the placeholders, and the versions that were deleted from their own subjects.
RESERVED_SUBJECT = "fluvial.reserved-ids"
# Each id up to the greatest takes some requests.
MAX_SCHEMA_ID = 10_000
# A greater id than the recorded ones by this much is taken for a damaged record.
MAX_UNRECORDED_IDS = 1_000


class LostRegistry:
    """Compares the registry with the recorded schemas. Blocking; methods raise `FluvialError`.

    Attributes:
        topics: those whose schemas it gets back. Empty if it is intact.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        recorded = read_recorded_schemas(settings)
        self._unreadable_topics = list_unreadable_topics(settings, recorded)
        self.topics = recorded if self._unreadable_topics or self._is_interrupted(recorded) else {}
        self._schemas = {schema_id: schema for one in self.topics.values() for schema_id, schema in one.schemas.items()}
        self._unknown_ids = {topic: asyncio.run(self._count_unknown_ids(topic)) for topic in self.topics}
        self._free_ids = self._list_free_ids() if self.topics else []

    def describe(self) -> Iterator[str]:
        """Yield what is lost, and what happens about it."""
        if not self.topics:
            return
        schemas = count_of(len(self._schemas.keys() & self._free_ids), "schema")
        yield f"The registry has lost {schemas}, which will get their former ids. Make sure that registry.url is right."
        if count := len(self._free_ids - self._schemas.keys()):
            yield f"Placeholders will take {count_of(count, 'other id')}. Other applications cannot get these back."
        for topic, counts in self._unknown_ids.items():
            if counts:
                records = count_of(counts.total(), "record")
                yield f"Lost: the schemas of {records} of {topic}. Those that are not stored yet become dead letters."

    def restore(self) -> None:
        """Register the missing schemas. If this is interrupted, the next run continues."""
        admin = KafkaAdmin.connect(self._settings.kafka)
        for group in (self._settings.worker.group, self._settings.sink.group):
            # They wait for an empty registry, but would take the ids that it lacks meanwhile for invalid.
            if admin.describe_group(group).members:
                raise SchemaError(
                    f"services of the group {group} are running", hint="stop them, and repeat the restore"
                )
        with Registry(self._settings.registry) as registry:
            # At first each only once: Apicurio also uses up an id for a schema that it knows.
            for schema_id in self._free_ids:
                subjects = [f"{topic}-value" for topic, one in self.topics.items() if schema_id in one.version_ids]
                self._register(registry, min(subjects, default=self._settings.kafka.topic(RESERVED_SUBJECT)), schema_id)
            for topic, recorded in self.topics.items():
                for schema_id in sorted(set(recorded.version_ids).difference(registry.list_schema_ids(topic) or ())):
                    self._register(registry, f"{topic}-value", schema_id)

    def _is_interrupted(self, recorded: Mapping[str, TopicSchemas]) -> bool:
        """Topics share schemas, so a subject may be missing although all ids are back."""
        with Registry(self._settings.registry) as registry:
            has_subjects = [registry.has_subject(f"{topic}-value") for topic in recorded]
        return any(has_subjects) and not all(has_subjects)

    def _register(self, registry: Registry, subject: str, schema_id: int) -> None:
        registry.set_compatibility(subject, "NONE")  # a refused attempt might use up an id
        new_id = registry.register(subject, self._build_schema(schema_id))
        registry.set_compatibility(subject)
        if new_id != schema_id:
            raise self._build_error(f"the registry has given the id {new_id} to the schema that had {schema_id}")

    def _build_schema(self, schema_id: int) -> Any:
        if schema_id not in self._schemas:
            return {"type": "fixed", "name": f"lost_schema_{schema_id}", "size": 1}
        schema = self._schemas[schema_id]
        topics = [topic for topic in self.topics.values() if schema_id in topic.schemas]
        earlier_schemas = [
            other for topic in topics for other_id, other in topic.schemas.items() if other_id < schema_id
        ]
        # A producer may have registered it again with another text.
        return {**schema, RESTORED_ID: schema_id} if isinstance(schema, dict) and schema in earlier_schemas else schema

    def _list_free_ids(self) -> list[int]:
        unknown_ids = [schema_id for counts in self._unknown_ids.values() for schema_id in counts]
        last_id = max([*self._schemas, *(one for one in unknown_ids if one <= max(self._schemas) + MAX_UNRECORDED_IDS)])
        if last_id > MAX_SCHEMA_ID:
            raise self._build_error(f"the registry has lost schemas with ids up to {last_id:,}, which are too high")
        all_ids = range(1, last_id + 1)
        with Registry(self._settings.registry) as registry:
            if not registry.subjects():
                return list(all_ids)
            present = {schema_id: read_schema(registry, schema_id) for schema_id in all_ids}
        last_used_id = max((schema_id for schema_id in all_ids if present[schema_id] is not None), default=0)
        for schema_id, schema in self._schemas.items():
            if schema_id <= last_used_id and present[schema_id] != schema:
                raise self._build_error(f"the registry has lost schema {schema_id}, and that id is no longer free")
        return list(all_ids[last_used_id:])

    async def _count_unknown_ids(self, topic: str) -> Counter[int]:
        """Count the records by the schemas that producers have registered since the last record of the schemas."""
        topic_log = (await asyncio.to_thread(read_logs, self._settings, [topic]))[topic]
        known_ends = dict(enumerate(self.topics[topic].end_offsets))
        firsts = [max(first, known_ends.get(number, 0)) for number, first in enumerate(topic_log.first_offsets)]
        ranges = {
            number: (firsts[number], end) for number, end in enumerate(topic_log.end_offsets) if firsts[number] < end
        }
        counts = Counter[int]()
        if not ranges:
            return counts
        frames = WriterSchemas(StaticSchemas(self._schemas))
        async with TopicSource(self._settings.kafka, topic) as source:
            async for batch in source.read(ranges):
                _, schema_ids, _ = frames.framed(batch.columns(), STAGE)
                counts.update(schema_ids[(schema_ids > 0) & ~np.isin(schema_ids, list(self._schemas))].tolist())
        return counts

    def _build_error(self, problem: str) -> SchemaError:
        return SchemaError(
            f"{problem}, so old records could be misread",
            hint="restore the registry from its own backup, or repeat this command with an empty one that nobody else writes. "
            "As a last resort, delete these topics and repeat it; tables then lose the records that they have not stored: "
            + ", ".join(self._unreadable_topics),
        )
