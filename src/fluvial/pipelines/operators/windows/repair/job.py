"""A job of the repair of windows."""

from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.operators.selection import Selection
from fluvial.pipelines.operators.windows.repair.lookup_changes import EnrichmentHistory
from fluvial.pipelines.operators.windows.row_selection import new_selection
from fluvial.pipelines.repair.protocol import Job
from fluvial.pipelines.repair.ranges import KeyTimes, hash_keys
from fluvial.stream_apps.worker.operators.batch import StageBatch


@dataclass(frozen=True, slots=True)
class WindowJob(Job):
    """Entries, `pending.PENDING` each, and what the live windows knew when they were taken. All or none are of the kind `KEY`.

    Attributes:
        partition: the partition of the pipeline's source.
        exported: the aggregates whose states rollups merge.
        upstream_partitions: of a rekeyed topic.
        closed_through: for each entry, the time through which the windows of its key are closed.
        birth_offsets: for each entry, an offset before which all events of its key are in ``earlier_offsets``.
        earlier_offsets: see `ForgottenKeys.find_offsets`.
        outdated_from: for each entry, the earliest time at which any pending entry may change its key.
        live_ends: for each entry, the end of the open live sessions that its events may have started.
        enrichment: the lookups, if the pipeline has any.
        baselines: those of the keys, if the pipeline has a long memory.
        previews: the open windows of its source that count in its early rows (R49).
    """

    partition: int
    exported: frozenset[str]
    upstream_partitions: int
    closed_through: I64
    birth_offsets: I64
    earlier_offsets: KeyTimes
    outdated_from: I64
    live_ends: I64
    enrichment: EnrichmentHistory | None
    baselines: Table | None
    previews: StageBatch | None

    def find_first_offsets(self, positions: I64, times: I64) -> I64:
        """Return for some entries an offset before which the pipeline has seen no event of their key from a time on."""
        earlier_offsets = self.earlier_offsets.least_after(self.entries["key"][positions], times)
        return np.minimum(earlier_offsets, self.birth_offsets[positions])

    def new_selection(self) -> Selection:
        """Return a selection of the pipeline's events that keeps corrected copies, which the live one filters."""
        return new_selection(
            self.pipeline, "keep", generation=self.generation, upstream_partitions=self.upstream_partitions
        )

    def enrich(self, batch: StageBatch) -> StageBatch:
        """Return a batch with the fields of the lookups as of the job's end."""
        return batch if self.enrichment is None else self.enrichment.current.apply(batch)

    def keys_and_times(self, batch: StageBatch) -> tuple[I64, I64]:
        """Return the hash of each record's key, and its event time."""
        columns = batch.events.columns
        key = self.pipeline.key
        if ("hashes", key) not in batch.shared:
            batch.shared["hashes", key] = hash_keys(key_spans(columns, key))
        return batch.shared["hashes", key], values_of(columns, self.pipeline.event_time)
