"""Keeps a copy of the registry's schemas in the deployment topic, and notices when the registry has lost them.

Records name their schemas by ids, which only the registry resolves. With the copy, `fluvial storage restore` can register the
schemas under their old ids again. All functions block, and raise `FluvialError`.
"""

import json
import logging
import zlib
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from fluvial.base.diagnostics.housekeeping import optional_step
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import open_worker_records
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.errors import SchemaError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog

log = logging.getLogger(__name__)

# An attribute that only makes a schema differ from an equal one with another id.
RESTORED_ID = "restoredId"
_KEY = "schemas"


@dataclass(frozen=True, slots=True)
class TopicSchemas:
    """The schemas of the records of a topic before ``end_offsets``.

    Attributes:
        version_ids: the schema ids of the versions of its subject.
        schemas: the schemas by id, including deleted versions.
    """

    topic_id: str
    end_offsets: Sequence[int]
    recorded_ms: int
    version_ids: Sequence[int]
    schemas: Mapping[int, Any]

    def is_outdated_by(self, present: "TopicSchemas") -> bool:
        """Return whether the copy must be renewed: the schemas have changed, or the copy is over a day old.

        A restore reads all records after ``end_offsets``, so these offsets must advance even if the schemas stay the same.
        """
        has_changed = (self.version_ids, self.schemas) != (present.version_ids, present.schemas)
        return has_changed or present.recorded_ms - self.recorded_ms > DAY_MS


def read_recorded_schemas(settings: Settings) -> dict[str, TopicSchemas]:
    """Return the recorded schemas of the topics that still exist."""
    record = open_worker_records(settings).read_newest(_KEY)
    if not record:
        return {}
    topics = json.loads(zlib.decompress(b64decode(record["topics"])))
    admin = KafkaAdmin.connect(settings.kafka)
    existing_topics = sorted(admin.find_partition_counts(topics))
    ids = admin.topic_ids(existing_topics)
    for fields in topics.values():
        fields["schemas"] = {int(schema_id): schema for schema_id, schema in fields["schemas"].items()}
    return {
        topic: TopicSchemas(**topics[topic])
        for topic in existing_topics
        if ids.get(topic, "") == topics[topic]["topic_id"]
    }


def record_schemas(settings: Settings, catalog: Catalog | None = None, unchanged_views: Collection[str] = ()) -> None:
    """Update the copy for the topics that it already has, and for those of ``catalog``. A failure is only logged.

    The registry is not asked about the topics of ``unchanged_views`` if their copy is recent.
    """
    if not settings.storage.url:
        return
    with optional_step(log, "a lost registry could not be given its newest schemas again"):
        recorded = read_recorded_schemas(settings)
        topics = [topic.name for topic in read_deployed_catalog(settings, catalog).topics] if catalog else []
        settled_topics = (
            list_settled_topics(catalog, unchanged_views, recorded, settings.clients.now_ms()) if catalog else set()
        )
        present = dict(_read_present_schemas(settings, sorted({*topics, *recorded} - settled_topics), recorded))
        has_news = any(topic not in recorded or recorded[topic].is_outdated_by(one) for topic, one in present.items())
        # If the registry was lost, the schemas of its replacement must not overwrite the copy.
        if has_news and not list_unreadable_topics(settings, recorded):
            text = json.dumps({topic: asdict(one) for topic, one in (recorded | present).items()})
            open_worker_records(settings).write({_KEY: {"topics": b64encode(zlib.compress(text.encode())).decode()}})


def list_settled_topics(
    catalog: Catalog, views: Collection[str], recorded: Mapping[str, TopicSchemas], now_ms: int
) -> set[str]:
    """Return the result and dead-letter topics of ``views`` whose declared schemas were recorded within a day.

    The registry need not be asked about these topics, because nobody writes other schemas to them.
    """
    result_topics = {view.result_topic for view in catalog.views if view.name in views}
    day_ago_ms = now_ms - DAY_MS
    newest_schemas = {
        topic: one.schemas[max(one.version_ids)] for topic, one in recorded.items() if one.recorded_ms > day_ago_ms
    }
    own_topics = (topic for topic in catalog.topics if topic.name.removesuffix(DEAD_LETTER_SUFFIX) in result_topics)
    return {topic.name for topic in own_topics if newest_schemas.get(topic.name) == topic.schema}


def _read_present_schemas(
    settings: Settings, topics: Sequence[str], recorded: Mapping[str, TopicSchemas]
) -> Iterator[tuple[str, TopicSchemas]]:
    now_ms = settings.clients.now_ms()
    with open_registry(settings.registry) as registry:
        for topic, topic_log in read_logs(settings, topics).items():
            if version_ids := list(registry.list_schema_ids(topic) or ()):
                schemas = {schema_id: read_schema(registry, schema_id) for schema_id in version_ids}
                if topic in recorded and any(topic_log.end_offsets):
                    schemas |= recorded[topic].schemas
                yield topic, TopicSchemas(topic_log.topic_id, topic_log.end_offsets, now_ms, version_ids, schemas)


def list_unreadable_topics(settings: Settings, recorded: Mapping[str, TopicSchemas]) -> list[str]:
    """Return the topics whose schemas the registry has lost. Until a deployment has had records, ids do not matter."""
    if not recorded:
        return []
    with open_registry(settings.registry) as registry:
        is_empty = not registry.subjects()
        topics = sorted(topic for topic, one in recorded.items() if is_empty or not _has_newest_schema(registry, one))
    if topics and any(any(topic_log.end_offsets) for topic_log in read_logs(settings, recorded).values()):
        return topics
    return []


def require_recorded_schemas(settings: Settings) -> None:
    """Refuse to register schemas in a lost registry: they would get the ids of others."""
    if settings.storage.url and (topics := list_unreadable_topics(settings, read_recorded_schemas(settings))):
        raise SchemaError(
            f"the registry lacks the schemas with which the records of {topics[0]} are written",
            hint="check registry.url. If the registry is lost, run `fluvial storage restore`",
        )


def read_schema(registry: Registry, schema_id: int) -> Any:
    """Return a schema as it is recorded, or None if its id is free. Of one that is not Avro, return only its type."""
    try:
        schema = registry.by_id(schema_id)
    except UnknownSchemaError:
        return None
    except SchemaError:
        return registry.schema_type(schema_id)
    return (
        {name: value for name, value in schema.items() if name != RESTORED_ID} if isinstance(schema, dict) else schema
    )


def _has_newest_schema(registry: Registry, recorded: TopicSchemas) -> bool:
    schema_id = max(recorded.version_ids)
    return bool(read_schema(registry, schema_id) == recorded.schemas[schema_id])
