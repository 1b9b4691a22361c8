"""Finds the columns that only get nulls, because a producer has renamed or dropped their fields. All functions block.

A copier notes vanished fields in the position that it stores. `fluvial status` and `fluvial doctor` show the problems.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from fluvial.base.diagnostics.counts import join_names
from fluvial.base.formats.avro.writer_aliases import apply_writer_aliases, list_field_names
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS
from fluvial.errors import SchemaError
from fluvial.producers.external.positions import read_positions
from fluvial.producers.external.vanished_fields import REMEDY, describe_vanished
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.tables.history import TableHistory

_CONSEQUENCE = "views compute with nulls instead of the values"


def check_copied_fields(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Yield a problem for each external topic in which a copier has noticed that fields have vanished."""
    copies = [topic.name for topic in catalog.external_topics(settings.worker.pipelines)]
    for position in read_positions(settings.kafka, copies).values():
        if position.vanished_fields:
            yield Problem(describe_vanished(position.source, position.vanished_fields), REMEDY, _CONSEQUENCE, "fields")


def check_written_fields(
    settings: Settings, catalog: Catalog, manifests: Mapping[StateId, Manifest]
) -> Iterator[Problem]:
    """Yield a problem for each table whose newest producer's schema lacks a column, and has an undeclared field instead."""
    with open_registry(settings.registry, timeout_seconds=TIMEOUT_SECONDS) as registry:
        for table in catalog.select_tables(settings.worker.pipelines):
            declared = catalog.schema_of(table.topic)
            newest_id = max(_list_schema_ids(manifests, table.name), default=0)
            declared_id = registry.registered_id(f"{table.topic}-value", declared) if newest_id else None
            if declared_id is None or newest_id <= declared_id:
                continue
            with suppress(SchemaError):  # it was deleted from the registry
                yield from _compare_fields(table.name, declared, registry.by_id(newest_id))


def _list_schema_ids(manifests: Mapping[StateId, Manifest], table: str) -> Iterator[int]:
    """Yield the ids of the schemas that a table's newest records were written with, according to its checkpoints."""
    for manifest in manifests.values():
        if stored := manifest.values.get("components", {}).get(TABLE_PREFIX + table, {}).get("history"):
            for period in TableHistory.from_json(stored).periods[-1:]:
                yield from period.schema_ids or ()


def _compare_fields(table: str, declared: Mapping[str, Any], writer: Any) -> Iterator[Problem]:
    known_names = list_field_names(declared)
    fields = apply_writer_aliases(writer, known_names).get("fields", ()) if isinstance(writer, dict) else ()
    written = [field["name"] for field in fields]
    unread = [name for name in written if name not in known_names]
    absent = [
        field["name"]
        for field in declared["fields"]
        if not field["name"].startswith("__") and {field["name"], *field.get("aliases", ())}.isdisjoint(written)
    ]
    if unread and absent:
        yield Problem(
            f"a producer of table {table} writes {join_names(unread)}, but not {join_names(absent)}",
            "if it has renamed a field, rename the column too, with renamed_from, and run `fluvial apply`",
            _CONSEQUENCE,
            "fields",
        )
