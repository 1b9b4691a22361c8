"""Turns the changes of a view into the upserts and deletions of its result topic.

Workers use it, and so do commands that publish rows themselves. Sinks write these records to the view's Cassandra table.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.arrow import arrow_type
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.integers import find_remainders
from fluvial.base.formats.columnar.keys import record_keys
from fluvial.base.formats.columnar.records import I64, Column, Mask, Spans, take_columns
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.results.layout import ALL_EXACT, EXACT, PARTITION, ROW_ID, SHARD, ViewLayout
from fluvial.base.results.rows import cells_to_fields, compute_cells, fields_to_cells
from fluvial.base.transport.dead_letters import ROW_TOO_LARGE, DeadLetter, report_left_out_row
from fluvial.base.transport.publisher import Publisher
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import ADDED, are_distinct, filter_versions, numbers_of
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows, hash_rows, mix
from fluvial.stream_apps.worker.encoding import as_deletions
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, ResultChanges
from fluvial.stream_apps.worker.spare_thread import read_cpu_seconds
from fluvial.stream_apps.worker.usage import Usage

# Below the limit of result topics, and the least `kafka.max_request_bytes`.
MAX_RECORD_BYTES = 990_000
# A deletion notes its empty lists as null, so it can be a little larger than its row.
MAX_DELETION_BYTES = 999_000
# The bits of a row's id that remain in a published id beside the sign and the ten bits of the microseconds.
OWN_ID_BITS = 53


@dataclass(frozen=True, slots=True)
class TopicColumns:
    """Records for a result topic: their record keys, and a column for each field of its schema."""

    topic: str
    keys: Spans
    columns: Mapping[str, Column]


@dataclass(frozen=True, slots=True)
class ViewChanges(ResultChanges):
    """What one refresh has changed in a view, and the version of these changes.

    ``rows`` is an Arrow table with the view's columns, an id and a sign. An id has at most one removal, and then one addition.
    If the view has several logical partitions, the column `PARTITION` has the logical partition of each row. ``partition`` and
    ``offset`` refer to the task.
    """

    view: PlannedView
    rows: Any
    generation: int
    partition: int
    offset: int
    # Kafka's timestamp of the record at that offset.
    time_ms: int = 0
    # The resource usage of the view, to which the time of encoding is added.
    usage: Usage = field(default_factory=Usage, compare=False, repr=False)
    # Is added to the offset to give the version, after an edit that has kept the generation of the rows (`KeptGeneration`).
    version_base: int = 0

    def encode(
        self, encoders: Mapping[str, Encoder], source_topic: str, failures: list[DeadLetter]
    ) -> Iterator[EncodedColumns | EncodedRecords]:
        topic = self.view.result_topic
        started = read_cpu_seconds()
        keys, values, is_deletion = encode_changes(self, encoders[topic], source_topic, failures)
        self.usage.cpu_seconds += read_cpu_seconds() - started
        if np.count_nonzero(is_deletion):
            yield as_deletions(topic, keys.take(is_deletion), values.take(is_deletion))
            keys, values = keys.take(~is_deletion), values.take(~is_deletion)
        if len(keys):
            yield EncodedColumns(topic, keys, values)


def encode_changes(
    changes: ViewChanges, encoder: Encoder, source_topic: str, failures: list[DeadLetter]
) -> tuple[Spans, Spans, Mask]:
    """Return the keys and values of records, and which are deletions.

    A row that Kafka would reject must not stop all others. It is reported in ``failures``, and its previous version is deleted.
    """
    records, is_deletion = changes_to_records(changes)
    values = encoder.encode(records.columns)
    sizes = records.keys.length + values.length
    if not np.count_nonzero(sizes > MAX_RECORD_BYTES):
        return records.keys, values, is_deletion
    fits = sizes <= np.where(is_deletion, MAX_DELETION_BYTES, MAX_RECORD_BYTES)
    too_large = np.flatnonzero(~fits & ~is_deletion)
    if not len(too_large):
        return records.keys.take(fits), values.take(fits), is_deletion[fits]
    failures.extend(_report_too_large(changes, records, too_large, source_topic))
    rows = changes.rows
    left_out_ids = values_of(records.columns, ROW_ID)[too_large]
    is_left_out = (rows[SIGN].to_numpy() > 0) & np.isin(_compute_published_ids(changes.view, rows), left_out_ids)
    return encode_changes(replace(changes, rows=rows.filter(pa.array(~is_left_out))), encoder, source_topic, failures)


def _report_too_large(changes: ViewChanges, records: TopicColumns, rows: I64, topic: str) -> Iterator[DeadLetter]:
    layout = changes.view.layout
    cells = fields_to_cells(layout, take_columns(records.columns, rows))
    reason = f"the row has more than {MAX_RECORD_BYTES:,} bytes"
    record = (topic, changes.partition, changes.offset, changes.time_ms)
    for key in cells.select(list(layout.row_columns)).to_pylist():
        yield report_left_out_row(layout.name, ROW_TOO_LARGE, reason, {name: str(key[name]) for name in key}, record)


def changes_to_records(changes: ViewChanges) -> tuple[TopicColumns, Mask]:
    """Return the records of some changes, and a mask of the deletions. A deletion has only the primary key.

    An update that keeps its primary key is just an upsert: a deletion would win, because both have the same version.
    """
    view = changes.view
    layout = view.layout
    rows = _drop_replaced(layout, changes.rows)
    ids = _compute_published_ids(view, rows)
    is_removal = rows[SIGN].to_numpy() < 0
    if has_removals := np.count_nonzero(is_removal):
        additions = pa.array(np.arange(len(rows)), mask=is_removal)
        primary_key = (ID, PARTITION, *layout.identifying_columns)
        rows = pa.table(
            {name: rows[name] if name in primary_key else rows[name].take(additions) for name in rows.schema.names}
        )
    division = view.division
    has_task_number = view.publishes_partitions and not division.is_routed
    cells = compute_cells(layout, rows, ids, changes.partition if has_task_number else 0)
    if view.publishes_partitions and PARTITION in rows.schema.names:
        cells[PARTITION] = numbers_of(rows, PARTITION).astype(np.int32)
    if has_removals and (is_overwritten := _find_overwritten(layout, cells, is_removal)).any():
        needed_rows = np.flatnonzero(~is_overwritten)
        cells = {name: column.take(needed_rows) for name, column in cells.items()}
        is_removal = is_removal[needed_rows]
    source_offset = division.version_base + changes.version_base + changes.offset
    return cells_to_records(view, cells, changes.generation, source_offset), is_removal


def _compute_published_ids(view: PlannedView, rows: pa.Table) -> I64:
    ids = numbers_of(rows, ID) if view.id_key is None else fingerprint_rows(rows, view.id_key)
    if not view.has_microsecond_ids:
        return ids
    # Cassandra sorts the rows of one millisecond by their ids, so the highest bits of these have the microseconds.
    name, direction = view.layout.sort_order[-1]
    microseconds = find_remainders(rows[name].cast(pa.int64()).fill_null(0).to_numpy(), 1000)
    ranks = -microseconds if direction == "desc" else microseconds
    return (ranks << OWN_ID_BITS) | (ids & ((1 << OWN_ID_BITS) - 1))


def cells_to_records(
    view: PlannedView, cells: pa.Table | Mapping[str, Any], generation: int | I64, offset: int | I64
) -> TopicColumns:
    """Return the records for rows of a view's table, with one version for all or for each."""
    layout = view.layout
    fields = cells_to_fields(layout, cells)
    fields["generation"] = longs(np.full(len(cells[ROW_ID]), generation))
    fields["source_offset"] = longs(np.full(len(cells[ROW_ID]), offset))
    key = [SHARD] if layout.shards else [layout.fields[name] for name in layout.key]
    printed = {
        layout.fields[name]: spans_from_arrow(cells[name].cast(pa.string()))
        for name in layout.key
        if pa.types.is_floating(cells[name].type)
    }
    return TopicColumns(view.result_topic, record_keys(fields | printed, key), fields)


def _drop_replaced(layout: ViewLayout, rows: pa.Table) -> pa.Table:
    """Drop the removals of updates that keep the values of the primary key, so that they need not be converted.

    `_find_overwritten` finds the rest: different values can have the same cell.
    """
    is_addition = numbers_of(rows, SIGN) == ADDED
    # All NaN have one hash, but their texts differ in the sign.
    has_float_key = any(
        name in layout.key and layout.cql_types[name] == "text" and ("FLOAT" in kind or "DOUBLE" in kind)
        for name, kind in layout.columns
    )
    if has_float_key or np.count_nonzero(is_addition) == len(rows):
        return rows
    compared = [*layout.identifying_columns, *([PARTITION] if PARTITION in rows.schema.names else [])]
    return filter_versions(rows, compared, lambda keys: is_addition | (np.bincount(keys)[keys] == 1))


def _find_overwritten(layout: ViewLayout, cells: Mapping[str, Any], is_removal: Mask) -> Mask:
    """Return which rows are removals whose primary key is also added."""
    ids = cells[ROW_ID]
    if are_distinct(ids):
        return np.zeros_like(is_removal)
    if not (are_distinct(ids[is_removal]) and are_distinct(ids[~is_removal])):  # the hashes of two keys are equal
        keys = {name: cells[name] for name in (*layout.identifying_columns, PARTITION)}
        ids = mix(ids, hash_rows(pa.table(keys), keys))
    _, among_removals, among_additions = np.intersect1d(ids[is_removal], ids[~is_removal], return_indices=True)
    old = np.flatnonzero(is_removal)[among_removals]
    new = np.flatnonzero(~is_removal)[among_additions]
    is_overwritten = np.zeros(len(ids), np.bool_)
    is_overwritten[old] = cells[PARTITION][old] == cells[PARTITION][new]
    for name in layout.identifying_columns if len(old) else ():
        old_cells = cells[name].take(old)
        new_cells = cells[name].take(new)
        is_equal = pc.equal(old_cells, new_cells)
        if pa.types.is_floating(old_cells.type):
            is_equal = pc.or_(is_equal, pc.and_(pc.is_nan(old_cells), pc.is_nan(new_cells)))
        is_overwritten[old] &= is_equal.to_numpy(zero_copy_only=False)
    return is_overwritten


async def publish_deletions(
    publisher: Publisher, encoder: Encoder, view: PlannedView, cells: pa.Table, versions: I64
) -> None:
    """Publish a deletion for each row of ``cells``, with the version that ``versions`` has for it."""
    keys = cells.select([*view.layout.partition_key, *view.layout.clustering])
    generations, offsets = np.divmod(versions, MAX_OFFSET + 1)
    records = cells_to_records(view, _with_blank_cells(view, keys), generations, offsets)
    deletions = as_deletions(records.topic, records.keys, encoder.encode(records.columns))
    await (await publisher.publish_records(deletions.topic, deletions.records))


def _with_blank_cells(view: PlannedView, keys: pa.Table) -> pa.Table:
    cells = {
        name: keys[name] if name in keys.schema.names else pa.nulls(len(keys), arrow_type(cql_type))
        for name, cql_type in view.layout.cql_types.items()
    }
    return pa.table(cells | {EXACT: pa.repeat(ALL_EXACT, len(keys))})
