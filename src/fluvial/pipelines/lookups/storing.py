"""Add versions to the topic of a lookup, unless it has them already."""

import asyncio
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import doubles, longs
from fluvial.base.formats.columnar.records import Column
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.pipelines.declare.lookups import DELETED, VALID_FROM, Lookup
from fluvial.pipelines.lookups.preparation import new_record_keys
from fluvial.pipelines.lookups.versions import equals_previous, sort_versions
from fluvial.pipelines.plan.row_schemas import version_schema
from fluvial.settings import Settings

_IS_NEW = "__is_new"
PUBLISHED_TOGETHER = 50_000


@dataclass(frozen=True, slots=True)
class VersionChanges:
    """What differs between new versions and the stored ones.

    Attributes:
        versions: the new ones that have to be stored.
        replacing: how many of these replace one with the same key and ``valid_from``.
        unchanged: how many others are stored already.
    """

    versions: pa.Table
    replacing: int
    unchanged: int


def compare_versions(lookup: Lookup, history: pa.Table, new: pa.Table) -> VersionChanges:
    """Compare new versions, at most one for each key and ``valid_from``, with all that are stored."""
    stored = history.select(new.column_names)
    is_new = np.arange(len(stored) + len(new)) >= len(stored)
    ordered = sort_versions(lookup, pa.concat_tables([stored, new]).append_column(_IS_NEW, pa.array(is_new)))
    is_new = ordered[_IS_NEW].to_numpy()
    exists = is_new & equals_previous(ordered, (lookup.key, VALID_FROM))
    is_unchanged = exists & equals_previous(ordered, (*lookup.fields, DELETED))
    changed = ordered.filter(pa.array(is_new & ~is_unchanged)).drop_columns([_IS_NEW])
    return VersionChanges(changed, int((exists & ~is_unchanged).sum()), int(is_unchanged.sum()))


def store_versions(settings: Settings, lookup: Lookup, versions: pa.Table) -> None:
    """Return when Kafka has acknowledged some versions. Blocking.

    Raises:
        SchemaError: the lookup's schema is not registered.
        PublishError: some of them may not be stored.
    """
    topic, schema = settings.kafka.topic(lookup.topic), version_schema(lookup)
    with open_registry(settings.registry) as registry:
        encoder = Encoder(schema, registry.schema_id(f"{topic}-value", schema))

    async def publish() -> None:
        async with open_publisher(settings.kafka) as publisher:
            for batch in versions.to_batches(PUBLISHED_TOGETHER):
                values = encoder.encode({name: _to_column(batch[name]) for name in batch.column_names})
                await publisher.publish(topic, new_record_keys(len(values)), values)
            await publisher.flush()

    if len(versions):
        asyncio.run(publish())


def _to_column(array: pa.Array) -> Column:
    if pa.types.is_string(array.type):
        return spans_from_arrow(array)
    valid = array.is_valid().to_numpy(zero_copy_only=False)
    if pa.types.is_floating(array.type):
        return doubles(array.fill_null(0.0).to_numpy(), valid)
    return longs(array.cast(pa.int64()).fill_null(0).to_numpy(), valid)
