"""Marks: records without a value that tell the views of a partition to do something at their offset.

This module builds and reads the marks that refresh views, end epochs, erase an id, begin alerts, and switch over to an edited
view.
"""

import json
import logging
import math
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from typing import Any, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Mask, RecordColumns
from fluvial.base.formats.record_batches import TICK_HEADER, header_value
from fluvial.base.formats.versions import MARK
from fluvial.base.transport.erased import hash_id
from fluvial.base.transport.format_header import build_version_header
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.upgrade.marks import is_legacy_barrier
from fluvial.stream_apps.views.messages.epoch_numbers import FIRST_ERA_START, MAX_AHEAD_MS
from fluvial.stream_apps.views.storage.hashing import hash_rows

log = logging.getLogger(__name__)

# No event has this record key. A compacted topic rejects records without one.
MARK_KEY = b"\0fluvial-views"
ERASURE_HEADER = "fluvial-erase"
ALERT_HEADER = "fluvial-alerts"
# On a refresh mark: edited views take over from their replaced versions here, as `Switchover` explains.
SWITCHOVER_HEADER = "fluvial-switchover"
# Followed by the name of a view. The value is its generation.
REFRESH_HEADER = "fluvial-refresh."
# On a refresh mark: the epoch that it ends. The marks of views without epochs lack it.
EPOCH_HEADER = "fluvial-epoch"
# The value of that header in a mark that is written to only one partition.
LOCAL_EPOCH = 0
# On a refresh mark: the ``worker.view_memory_mb`` that applies to the view from here on.
MEMORY_HEADER = "fluvial-view-memory"
_MIN_MEMORY_MB = 256
_MAX_EPOCH = (1 << 63) - 1
# An erasure mark has at least this many buckets. With many ids it has more, so that the share of values that need the slow hash
# stays low.
_BUCKETS = 256
_BUCKETS_PER_ID = 32
_MAX_BUCKETS = 1 << 22


def mark_record(plan: TopicPlan, partition: int, header: str, value: bytes) -> ProducerRecord:
    """Return a mark with one header.

    Old topics have ticks, which are records without a value that carry a time. A mark is stored as a tick for the earliest
    possible time, which tells it from these.
    """
    headers = ((TICK_HEADER, b"%d" % EARLIEST_MS), (header, value), build_version_header(MARK))
    return ProducerRecord(MARK_KEY if plan.upstream is None else None, None, headers, partition)


def refresh_mark(
    plan: TopicPlan, partition: int, generations: Mapping[str, int], epoch: int = LOCAL_EPOCH
) -> ProducerRecord:
    """Return a mark at which some views refresh. ``generations`` has the generation of each view, by name."""
    mark = mark_record(plan, partition, EPOCH_HEADER, b"%d" % epoch)
    headers = [(REFRESH_HEADER + view, b"%d" % generation) for view, generation in generations.items()]
    return ProducerRecord(mark.key, None, (*mark.headers, *headers), partition)


def switchover_mark(plan: TopicPlan, partition: int, generations: Mapping[str, int]) -> ProducerRecord:
    """Return the mark after which some edited views publish their changes. ``generations`` has their generations, by name."""
    mark = mark_record(plan, partition, SWITCHOVER_HEADER, b"1")
    headers = [(REFRESH_HEADER + view, b"%d" % generation) for view, generation in generations.items()]
    return ProducerRecord(mark.key, None, (*mark.headers, *headers), partition)


def read_switchover(records: RecordColumns, row: int, view: str) -> int | None:
    """Return the generation of a view that takes over at one of its refresh marks, if any does."""
    if header_value(records, row, SWITCHOVER_HEADER) is None:
        return None
    generation = header_value(records, row, REFRESH_HEADER + view) or b""
    return int(generation) if generation.isdigit() else None


def add_mark(marks: list[ProducerRecord], mark: ProducerRecord) -> None:
    """Add a view's own mark to those for one partition. Views share one record, except for an `AlertMark`."""
    if marks and all(EPOCH_HEADER in dict(one.headers) for one in (marks[-1], mark)):
        # The mark of a replaced version follows the mark of the new version, and wins. The replaced version may need its own
        # generation, and the new one accepts any.
        headers = dict(marks.pop().headers) | dict(mark.headers)
        mark = ProducerRecord(mark.key, None, tuple(headers.items()), mark.partition)
    marks.append(mark)


@dataclass(frozen=True, slots=True)
class EpochMark:
    """A mark that ends an epoch, which is `LOCAL_EPOCH` unless all partitions get it.

    Attributes:
        time_ms: its own timestamp.
        max_time_ms: the latest time at which a record before the mark can have arrived. A record with a later timestamp counts as
            having arrived together with its predecessor.
    """

    epoch: int
    offset: int
    time_ms: int
    max_time_ms: float

    @classmethod
    def read(cls, records: RecordColumns, row: int) -> Self | None:
        """Return the mark in a record, if it has a valid epoch."""
        text = header_value(records, row, EPOCH_HEADER) or b""
        is_legacy = is_legacy_barrier(records, row)
        epoch_limit = FIRST_ERA_START if is_legacy else _MAX_EPOCH
        if not text.isdigit() or len(text) >= 20 or int(text) >= epoch_limit:
            return None
        time_ms = int(records.timestamp[row])
        max_time_ms = math.inf if is_legacy or int(text) == LOCAL_EPOCH else time_ms + MAX_AHEAD_MS
        return cls(int(text), int(records.offset[row]), time_ms, max_time_ms)


def with_memory_limit(mark: ProducerRecord, memory_mb: int) -> ProducerRecord:
    """Return a refresh mark that also sets the memory limit."""
    return ProducerRecord(mark.key, None, (*mark.headers, (MEMORY_HEADER, b"%d" % memory_mb)), mark.partition)


def read_memory_limit(records: RecordColumns, row: int) -> int | None:
    """Return the memory limit in MB that a mark sets, if it has a valid one."""
    value = header_value(records, row, MEMORY_HEADER) or b""
    return max(int(value), _MIN_MEMORY_MB) if value.isdigit() and len(value) < 10 else None


@dataclass(frozen=True, slots=True)
class AlertMark:
    """Lets the alerts of a view begin in a partition of its shuffle topic.

    A mark without either attribute says that a rebuilt view has replaced its predecessor: its rows count from here on.

    Attributes:
        through: None if the alerts do not begin yet. Before the first epoch, the changes up to this offset fire or resolve
            alerts.
        inherited: the active alerts of earlier generations, each as the fields of an `Alert`.
    """

    through: int | None = None
    inherited: Sequence[Sequence[Any]] = ()

    @classmethod
    def read(cls, records: RecordColumns, row: int, view: str, generation: int) -> Self | None:
        """Return the mark in a record, if it is one for this generation of a view."""
        if header_value(records, row, REFRESH_HEADER + view) != b"%d" % generation:
            return None
        value = header_value(records, row, ALERT_HEADER)
        return None if value is None else cls(**json.loads(value))

    def as_record(self, plan: TopicPlan, partition: int, view: str, generation: int) -> ProducerRecord:
        """Return the record for one partition."""
        refresh = mark_record(plan, partition, REFRESH_HEADER + view, b"%d" % generation)
        header = (ALERT_HEADER, json.dumps(asdict(self), ensure_ascii=False).encode())
        return ProducerRecord(refresh.key, None, (*refresh.headers, header), partition)


@dataclass(frozen=True, slots=True)
class ErasureMark:
    """Removes the stored rows in which a column has one of some ids. The mark contains only hashes of the ids.

    Attributes:
        hashes: salted cryptographic hashes of the ids as texts.
        buckets: some bits of a fast hash of each id, so that few values need the slow hash.
        is_for_all_views: if not, a view with a private copy of the table only erases by the columns that it needs.
        expiring_tables: the tables with a retention that get this mark. Views remove the orphans of their expired events.
        bucket_count: the number of buckets among which the fast hashes are divided. It is a power of two.
    """

    column: str
    salt: str
    hashes: tuple[str, ...]
    buckets: tuple[int, ...] = field(compare=False)
    is_for_all_views: bool = True
    expiring_tables: tuple[str, ...] = ()
    bucket_count: int = field(default=_BUCKETS, compare=False)

    @classmethod
    def of(cls, column: str, ids: Collection[str], expiring_tables: Collection[str] = ()) -> Self:
        """Return a mark with a new salt."""
        salt = secrets.token_hex(16)
        hashes = sorted(hash_id(salt, text.encode()) for text in ids)
        bucket_count = _limit_buckets(1 << (_BUCKETS_PER_ID * len(ids)).bit_length())
        buckets = np.unique(_choose_buckets(pa.array(ids, pa.large_binary()), bucket_count)).tolist()
        tables = tuple(sorted(expiring_tables))
        return cls(column, salt, tuple(hashes), tuple(buckets), expiring_tables=tables, bucket_count=bucket_count)

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Restore a mark from the result of `to_json`."""
        fields = json.loads(text)
        hash_id(fields["salt"], b"")  # fails for an invalid salt
        bucket_count = _limit_buckets(int(fields.get("bucket_count", _BUCKETS)))
        return cls(
            str(fields["column"]),
            fields["salt"],
            tuple(map(str, fields["hashes"])),
            tuple(int(bucket) % bucket_count for bucket in fields["buckets"]),
            is_for_all_views=fields.get("is_for_all_views") is True,
            expiring_tables=tuple(map(str, fields.get("expiring_tables", ()))),
            bucket_count=bucket_count,
        )

    def to_json(self) -> bytes:
        """Return its stored form, which is one line."""
        fields = asdict(self)
        if self.bucket_count == _BUCKETS:  # a purge that is repeated must have the bytes with which it was first sent
            del fields["bucket_count"]
        return json.dumps(fields).encode()

    def as_record(self, plan: TopicPlan, partition: int) -> ProducerRecord:
        """Return the record for one partition."""
        return mark_record(plan, partition, ERASURE_HEADER, self.to_json())

    def rename_column(self, new_names: Mapping[str, str]) -> Self:
        """Return the mark for a table whose columns were renamed. ``new_names`` maps old names to new ones."""
        return replace(self, column=new_names.get(self.column, self.column))

    def find_rows(self, rows: pa.Table, columns: Collection[str]) -> Mask:
        """Return which rows have an erased id in one of some columns."""
        has_id = np.zeros(len(rows), np.bool_)
        for column in columns:
            has_id |= self.matches(rows[column].combine_chunks())
        return has_id

    def matches(self, values: pa.Array) -> Mask:
        """Return which values are erased ids, or lists that have one."""
        is_erased = np.zeros(len(values), np.bool_)
        if pa.types.is_list(values.type) or pa.types.is_large_list(values.type):
            is_erased[pc.list_parent_indices(values).to_numpy()[self.matches(values.flatten())]] = True
            return is_erased
        if pa.types.is_integer(values.type):
            values = values.cast(pa.large_string())
        if values.type not in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()):
            return is_erased
        texts = values.cast(pa.large_binary())
        hashes, is_used_bucket = _index_mark(self, self.bucket_count)
        candidates = texts.filter(is_used_bucket[_choose_buckets(texts, self.bucket_count)]).drop_null().unique()
        ids = [text for text in candidates.to_pylist() if hash_id(self.salt, text) in hashes]
        return np.asarray(pc.is_in(texts, pa.array(ids, texts.type)))


def read_erasure_marks(records: RecordColumns, rows: I64) -> dict[int, ErasureMark]:
    """Return the erasure marks among some records, by their offsets."""
    marks = {}
    for row in rows.tolist():
        if (value := header_value(records, row, ERASURE_HEADER)) is None:
            continue
        offset = int(records.offset[row])
        try:
            marks[offset] = ErasureMark.from_json(value)
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            log.warning(
                "ignoring %s[%d]@%d: its header %s is invalid", records.topic, records.partition, offset, ERASURE_HEADER
            )
    return marks


def _limit_buckets(bucket_count: int) -> int:
    return min(max(bucket_count, _BUCKETS), _MAX_BUCKETS)


def _choose_buckets(texts: pa.Array, bucket_count: int) -> I64:
    return hash_rows(pa.table({"text": texts}), ["text"]) % bucket_count


@lru_cache(maxsize=8)
def _index_mark(mark: ErasureMark, bucket_count: int) -> tuple[frozenset[str], Mask]:
    """Return its hashes, and which buckets it has. Equal marks can differ in their ``bucket_count``."""
    is_used_bucket = np.zeros(bucket_count, np.bool_)
    is_used_bucket[list(mark.buckets)] = True
    return frozenset(mark.hashes), is_used_bucket
