"""Gives a new registry the schemas of a lost one, under their old ids.

`fluvial storage restore` needs this, because each record in Kafka names its schema by id. The schemas come from the copies that
commands have recorded. They are imported with their ids. A registry that cannot do that numbers new schemas in turn, so it also
gets placeholders for the ids between them. So do the ids of schemas that were never recorded, in any registry. A record with the
id of a placeholder becomes a dead letter, and is not misread.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.avro.decode_program import STAGE
from fluvial.base.formats.avro.header_ids import WriterSchemas
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.snapshots.schema_ids import (
    RESTORED_ID,
    TopicSchemas,
    list_unreadable_topics,
    read_recorded_schemas,
    read_schema,
)
from fluvial.errors import SchemaError
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.log.sources import TopicSource

RESERVED_SUBJECT = "fluvial.reserved-ids"
# The compatibility level of the reserved subject, which has the placeholders, until a restore has ended.
UNCHECKED = "NONE"
# Without an import, each id up to the greatest takes a request.
MAX_SCHEMA_ID = 10_000
# A greater id than the recorded ones by this much is taken for a damaged record.
MAX_UNRECORDED_IDS = 1_000


class LostRegistry:
    """Compares the registry with the recorded schemas. Blocking; methods raise `FluvialError`.

    Attributes:
        topics: the recorded schemas of each topic that the registry gets back. Empty if the registry is intact.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        recorded = read_recorded_schemas(settings)
        self._reserved_subject = settings.kafka.topic(RESERVED_SUBJECT)
        self._unreadable_topics = list_unreadable_topics(settings, recorded)
        self.topics = recorded if self._unreadable_topics or self._is_interrupted(recorded) else {}
        self._schemas = {schema_id: schema for one in self.topics.values() for schema_id, schema in one.schemas.items()}
        self._unknown_ids = {topic: asyncio.run(self._count_unknown_ids(topic)) for topic in self.topics}
        self._missing_ids = self._list_missing_ids() if self.topics else []
        self._free_ids = self._list_free_ids()

    def describe(self) -> Iterator[str]:
        """Yield what is lost, and what happens about it."""
        if not self.topics:
            return
        schemas = count_of(len(self._schemas.keys() & self._missing_ids), "schema")
        yield f"The registry has lost {schemas}, which will get their old ids. Make sure that registry.url is right."
        if count := len(self._free_ids - self._schemas.keys()):
            yield (
                f"Unless it can import schemas, placeholders will take {count_of(count, 'other id')}. "
                "Other applications cannot get these back."
            )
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
        with open_registry(self._settings.registry) as registry:
            self._restore_ids(registry)
            # Only now: Apicurio also uses up an id for a schema that it knows.
            for topic, recorded in self.topics.items():
                self._add_versions(registry, topic, recorded.version_ids)
            registry.set_compatibility(self._reserved_subject)

    def _restore_ids(self, registry: Registry) -> None:
        first_subjects = self._choose_first_subjects()
        subjects = [self._reserved_subject, *sorted(set(first_subjects.values()))]
        for subject in subjects:
            registry.set_compatibility(subject, UNCHECKED)  # a refused attempt might use up an id
        importing_subjects = list(itertools.takewhile(registry.begin_import, subjects))
        can_import = importing_subjects == subjects
        if can_import:
            self._import_ids(registry, first_subjects)
        for subject in importing_subjects:
            registry.end_import(subject)
        if not can_import:
            self._register_in_turn(registry, first_subjects)

    def _choose_first_subjects(self) -> dict[int, str]:
        """Return the subject in which each schema gets its id, unless that is the reserved one.

        It is one of the schema's own, because some registries would give it another id there. But no version may overtake one
        that its subject shares with another, and gets later.
        """
        first_subjects: dict[int, str] = {}
        for topic, recorded in sorted(self.topics.items()):
            for schema_id in sorted(recorded.version_ids):
                if schema_id in first_subjects:
                    break
                first_subjects[schema_id] = f"{topic}-value"
        return first_subjects

    def _import_ids(self, registry: Registry, first_subjects: Mapping[int, str]) -> None:
        """Import the missing schemas with their ids.

        Apicurio accepts an import, but assigns the next id anyway. So this keeps to the order of `_register_in_turn` until the
        registry has proven that it can skip an id.
        """
        versions = {
            subject: itertools.count(next(registry.read_versions(subject), (0, None))[0] + 1)
            for subject in {self._reserved_subject, *first_subjects.values()}
        }

        def import_schema(schema_id: int, requested_id: int) -> int:
            subject = first_subjects.get(schema_id, self._reserved_subject)
            return registry.import_schema(subject, self._build_schema(schema_id), requested_id, next(versions[subject]))

        missing_ids = set(self._missing_ids)
        spare_id = max(missing_ids | self._schemas.keys()) + 1
        has_skipped = self._read_present([spare_id])[spare_id] is not None
        for schema_id in self._free_ids or self._missing_ids:
            if schema_id in missing_ids:
                self._require_same_id(import_schema(schema_id, schema_id), schema_id)
            elif not has_skipped:
                has_skipped = import_schema(schema_id, spare_id) != schema_id

    def _register_in_turn(self, registry: Registry, first_subjects: Mapping[int, str]) -> None:
        if self._missing_ids and not self._free_ids:
            raise self._build_error(
                f"the registry has lost schemas with ids up to {self._missing_ids[-1]:,}, and can only get these back "
                "if this user may set the mode IMPORT of subjects"
            )
        for schema_id in self._free_ids:
            subject = first_subjects.get(schema_id, self._reserved_subject)
            self._require_same_id(registry.register(subject, self._build_schema(schema_id)), schema_id)

    def _add_versions(self, registry: Registry, topic: str, schema_ids: Iterable[int]) -> None:
        subject = f"{topic}-value"
        if missing_ids := sorted(set(schema_ids).difference(registry.list_schema_ids(topic) or ())):
            registry.set_compatibility(subject, UNCHECKED)
            for schema_id in missing_ids:
                self._require_same_id(registry.register(subject, self._build_schema(schema_id)), schema_id)
        if registry.compatibility(subject) == UNCHECKED:
            registry.set_compatibility(subject)

    def _is_interrupted(self, recorded: Mapping[str, TopicSchemas]) -> bool:
        """Return whether a restore is unfinished. Topics share schemas, so a subject may be missing although all ids are back."""
        with open_registry(self._settings.registry) as registry:
            has_subjects = [registry.has_subject(f"{topic}-value") for topic in recorded]
            is_unfinished = bool(recorded) and registry.compatibility(self._reserved_subject) == UNCHECKED
        return is_unfinished or (any(has_subjects) and not all(has_subjects))

    def _require_same_id(self, new_id: int, schema_id: int) -> None:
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

    def _list_missing_ids(self) -> list[int]:
        """Return the ids that records may have, and that the registry lacks."""
        unknown_ids = {schema_id for counts in self._unknown_ids.values() for schema_id in counts}
        max_id = max(self._schemas) + MAX_UNRECORDED_IDS
        present = self._read_present(sorted({*self._schemas, *(one for one in unknown_ids if one <= max_id)}))
        for schema_id, schema in self._schemas.items():
            if present[schema_id] not in (None, schema):
                raise self._build_error(f"the registry has lost schema {schema_id}, and that id is no longer free")
        return [schema_id for schema_id, schema in present.items() if schema is None]

    def _list_free_ids(self) -> list[int]:
        """Return the ids that a registry would give in turn, through the last missing one; none if that would not restore all."""
        last_id = max(self._missing_ids, default=0)
        if not 0 < last_id <= MAX_SCHEMA_ID:
            return []
        present = self._read_present(range(1, last_id + 1))
        last_used_id = max((schema_id for schema_id, schema in present.items() if schema is not None), default=0)
        has_passed_one = any(one < last_used_id for one in self._schemas.keys() & self._missing_ids)
        return [] if has_passed_one else list(range(last_used_id + 1, last_id + 1))

    def _read_present(self, schema_ids: Iterable[int]) -> dict[int, Any]:
        with open_registry(self._settings.registry) as registry:
            is_empty = not registry.subjects()
            return {schema_id: None if is_empty else read_schema(registry, schema_id) for schema_id in schema_ids}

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
