"""Compares the events in fluvial's copy of an external topic with those that follow from that topic, for `fluvial audit`.

A "variant" is one of the ways in which a copier may have converted a record, such as by an earlier declaration.

Events do not name their records, and several records may give the same event. So both sides are multisets of 64-bit digests,
which DuckDB compares on disk.

Retention and compaction remove records from either side, so a difference only counts where the other side is known to be
complete. Anchors show where that is: events that occur once on each side, and so tell when an offset of the source was copied.
Transactions follow the source's offsets. So later offsets were copied after that time, and earlier ones before it, give or take
the duration of one transaction.
"""

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

import duckdb
import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, Spans
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.transport.truncations import find_truncations
from fluvial.errors import AuditError
from fluvial.producers.external.conversion import EncodedEvents
from fluvial.producers.external.copier import TRANSACTION_SECONDS

MEMORY_LIMIT = "1GB"
TRANSACTION_MS = int(1_000 * TRANSACTION_SECONDS)
# Later than every timestamp and offset.
NEVER = 2**62

# `converted` has the events that follow from the source, and `copied` those in the copy. An event `is_due` if copiers have passed
# its record, and `appended` is its broker time. The later statements run in this order, and each reads the earlier results.
_TABLES = """
CREATE TABLE converted (
    part INT, "offset" BIGINT, time BIGINT, key UBIGINT, digest UBIGINT, variant INT, variants INT, is_due BOOLEAN);
CREATE TABLE copied (
    part INT, "offset" BIGINT, time BIGINT, key UBIGINT, digest UBIGINT, appended BIGINT, is_erased BOOLEAN)"""

# Each record puts an event between `fewest` and `most` times into the copy, depending on the variant that has converted it.
# If all variants give it events, but none is in the copy, the events of the first variant are required.
_EXPECTED = """
CREATE TABLE present AS SELECT digest, count(*) AS copies, min(appended) AS appended FROM copied GROUP BY digest;
CREATE TABLE expected AS
WITH by_variant AS (SELECT *, count(*) AS events FROM converted GROUP BY ALL),
absent AS (
    SELECT part, "offset", true AS is_absent FROM converted LEFT JOIN present USING (digest) WHERE variants > 1
    GROUP BY part, "offset" HAVING count(copies) = 0 AND count(DISTINCT variant) = max(variants))
SELECT part, "offset", time, key, digest, is_due, max(events) AS most,
    CASE WHEN count(*) = max(variants) OR (bool_or(is_absent) AND min(variant) = 0) THEN min(events) ELSE 0 END AS fewest
FROM by_variant LEFT JOIN absent USING (part, "offset") GROUP BY part, "offset", time, key, digest, is_due;
CREATE TABLE allowed AS SELECT digest, sum(most)::BIGINT AS most FROM expected GROUP BY digest;
CREATE VIEW anchors AS
SELECT part, "offset", appended FROM expected JOIN allowed USING (digest) JOIN present USING (digest)
WHERE allowed.most = 1 AND copies = 1 AND is_due"""

# Of equal events, the copy is taken to have the newest: retention deletes the oldest.
_LACKING = """
CREATE TABLE lacking AS
WITH required AS (SELECT *, unnest(range(fewest)) FROM expected WHERE is_due),
retained AS (SELECT part, min("offset") AS start FROM anchors WHERE appended > $since GROUP BY part)
SELECT part, "offset", time, key, $is_complete OR coalesce("offset" >= start, false) AS is_certain
FROM required LEFT JOIN present USING (digest) LEFT JOIN retained USING (part)
QUALIFY row_number() OVER (PARTITION BY digest ORDER BY is_certain DESC, "offset" DESC, part) > coalesce(copies, 0)"""

_SURPLUS = """
CREATE TABLE surplus AS
SELECT part, "offset", time, key, most IS NOT NULL AS is_in_source, appended > $since AS is_certain
FROM copied LEFT JOIN allowed USING (digest) WHERE NOT is_erased
QUALIFY row_number() OVER (PARTITION BY digest ORDER BY is_certain DESC, appended, part, "offset") > coalesce(most, 0)"""

# A lacking event and an unknown one with the same record key and time are one event with different values.
_OUTCOMES = """
WITH lost AS (
    SELECT *, row_number() OVER (PARTITION BY key, time ORDER BY part, "offset") AS nth FROM lacking WHERE is_certain),
unknown AS (SELECT *, row_number() OVER (PARTITION BY key, time) AS nth FROM surplus WHERE NOT is_in_source),
outcomes AS (
    SELECT 'missing' AS kind, part, "offset" FROM lost ANTI JOIN unknown USING (key, time, nth)
    UNION ALL SELECT 'different', part, "offset" FROM lost SEMI JOIN unknown USING (key, time, nth)
    UNION ALL SELECT 'only in copy', part, "offset" FROM unknown ANTI JOIN lost USING (key, time, nth)
    UNION ALL SELECT if(is_certain, 'repeated', 'only in copy'), part, "offset" FROM surplus WHERE is_in_source
    UNION ALL SELECT 'only in source', part, "offset" FROM lacking WHERE NOT is_certain)
SELECT kind, part, count(*), min("offset"), max("offset") FROM outcomes GROUP BY kind, part ORDER BY kind, part"""


@dataclass(frozen=True, slots=True)
class CopyDifference:
    """Some wrong events of one partition, between two offsets inclusive.

    The partition and the offsets are those of the copy for repeated events, and otherwise those of the source.
    """

    kind: Literal["missing", "repeated", "different", "missing dead letter"]
    partition: int
    count: int
    first_offset: int
    last_offset: int


@dataclass(frozen=True, slots=True)
class CopyOutcome:
    """The numbers of compared events.

    An event that is only on one side, but not among the ``differences``, cannot be verified.
    """

    equal: int = 0
    only_in_source: int = 0
    only_in_copy: int = 0
    differences: tuple[CopyDifference, ...] = ()


@dataclass(frozen=True, slots=True)
class Deletions:
    """What Kafka may have deleted.

    Attributes:
        copy_until_ms: the timestamp up to which the copy may lack records; None if it has all.
        source_before: for those partitions of the source that may lack records, the offset from which they have all.
    """

    copy_until_ms: int | None = None
    source_before: Mapping[int, int] = field(default_factory=dict)


class CopyComparison:
    """Collects the events of both sides in a DuckDB database, and compares them once. `open_comparison` creates it."""

    def __init__(self, database: Any) -> None:
        self._database = database
        database.execute(_TABLES)

    def add_converted(self, partition: int, variants: Sequence[EncodedEvents], position: int) -> None:
        """Add the events of some records of the source, by each declaration that may have converted them.

        The records from the offset ``position`` on need not be copied yet.
        """
        for variant, events in enumerate(variants):
            self._append("converted", partition, events, [variant, len(variants), events.offset < position])

    def add_copied(self, records: RecordColumns, times: I64, is_erased: Mask) -> None:
        """Add events of the copy, with their event times. The source need not have the erased ones."""
        events = EncodedEvents(records.offset, times, records.key, records.value)
        self._append("copied", records.partition, events, [records.timestamp, is_erased])

    def compare(self, deletions: Deletions) -> CopyOutcome:
        """Return the differences, except those that the ``deletions`` can explain."""
        execute = self._database.execute
        execute(_EXPECTED)
        retained_since_ms = (deletions.copy_until_ms or 0) + TRANSACTION_MS
        execute(_LACKING, {"since": retained_since_ms, "is_complete": deletions.copy_until_ms is None})
        execute(_SURPLUS, {"since": self._find_last_copy_time(deletions.source_before)})
        unverified = {"only in source": 0, "only in copy": 0}
        differences = []
        for kind, partition, count, first_offset, last_offset in execute(_OUTCOMES).fetchall():
            if kind in unverified:
                unverified[kind] += count
            else:
                differences.append(CopyDifference(kind, partition, count, first_offset, last_offset))
        [equal] = execute("SELECT count(*) - (SELECT count(*) FROM surplus) FROM copied WHERE NOT is_erased").fetchone()
        return CopyOutcome(equal, unverified["only in source"], unverified["only in copy"], tuple(differences))

    def _find_last_copy_time(self, ends: Mapping[int, int]) -> int:
        """Return a timestamp by which all records before these offsets of the source had been copied."""
        query = """
            SELECT max(appended) FROM (
                SELECT coalesce(min(appended), $never) AS appended
                FROM (SELECT unnest($parts::INT[]) AS part, unnest($ends::BIGINT[]) AS start) AS complete
                LEFT JOIN anchors ON anchors.part = complete.part AND "offset" >= start GROUP BY complete.part)"""
        parameters = {"never": NEVER, "parts": list(ends), "ends": list(ends.values())}
        [appended] = self._database.execute(query, parameters).fetchone()
        return -NEVER if appended is None else int(appended) + TRANSACTION_MS

    def _append(self, table: str, partition: int, events: EncodedEvents, further_columns: Sequence[Any]) -> None:
        values = events.values
        keys = hash_spans(events.keys)
        # Without the schema id, which differs between registries.
        data = Spans(values.buffer, values.start + FRAME, np.maximum(values.length - FRAME, 0))
        columns = [partition, events.offset, events.time, keys, keys ^ hash_spans(data, seed=1), *further_columns]
        batch = pa.table({f"column{i}": np.full(len(events), column) for i, column in enumerate(columns)})
        # The copy has a truncation once in each partition, under other keys.
        is_compared = ~find_truncations(events.keys)
        self._database.from_arrow(batch.filter(is_compared)).insert_into(table)


@contextmanager
def open_comparison() -> Iterator[CopyComparison]:
    """Provide an empty comparison in a temporary folder.

    Raises:
        AuditError: the disk of that folder is full.
    """
    with (
        tempfile.TemporaryDirectory(prefix="fluvial-audit-") as folder,
        connect_duckdb(MEMORY_LIMIT, threads=2, spill_folder=folder, file=f"{folder}/digests.duckdb") as database,
    ):
        try:
            yield CopyComparison(database)
        except (duckdb.OperationalError, duckdb.FatalException) as e:
            raise AuditError(
                f"cannot compare a copy with its source in {folder}: {e}", hint="set TMPDIR to a disk with more space"
            ) from None
