"""Copies of rows in a rekeyed topic have versions, of which only the newest counts (R95)."""

from dataclasses import replace

import numpy as np

from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import I64, Longs, Mask
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.row_schemas import UPSTREAM_ROW, UPSTREAM_VERSION
from fluvial.pipelines.repair.ranges import KeyTimes, combine, find, hash_keys
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, StageBatch

# The `upstream_index` of a record that only withdraws the earlier versions of its row.
RETRACTION = -1
JOINED_ROW_GROUPS = 1_024
# The `upstream_version` of a copy of an open window (R49). It replaces nothing.
PREVIEW = -1
# row: a hash of the upstream key and the event time. item: which of the row's copies it is, or `RETRACTION`.
_CORRECTION = fields("row version item offset")


def is_correction(batch: StageBatch, generation: int) -> Mask:
    """Return which copies of rows replace or retract earlier ones. In a repartition topic, only one generation counts."""
    events = batch.events
    versions = events.longs(UPSTREAM_VERSION)
    has_version: Mask = events.ok & versions.valid & (versions.values != PREVIEW)
    if "upstream_generation" in events.columns:
        has_version &= events.longs("upstream_generation").values == generation
    return has_version


def upstream_keys(batch: StageBatch, rekey: PlannedRekey) -> Longs:
    """Return the hash of the key of each copied row. A copy that does not state it needs the key's fields."""
    stated = batch.events.longs(UPSTREAM_ROW)
    if (stated.valid >= batch.events.ok).all() or rekey.row_key is None or not set(rekey.row_key) <= set(rekey.fields):
        return stated
    return Longs(hash_keys(key_spans(batch.events.columns, rekey.row_key)), batch.events.ok)


def row_groups(upstream_rows: I64, pipeline: PlannedPipeline) -> I64:
    """Return the keys under which corrections of these rows are pending.

    Each joined event is a row of its own, so a flood of them could not be merged into ranges of time. They form a few groups.
    """
    return upstream_rows if pipeline.stream_join is None else upstream_rows % JOINED_ROW_GROUPS


class Versions:
    """Collects the corrections in a first pass through the log, to find the newest version of each row in a second one."""

    def __init__(self, rekey: PlannedRekey, generation: int) -> None:
        self._rekey = rekey
        self._generation = generation
        self._parts = [np.zeros(0, _CORRECTION)]
        self._corrected_rows = self._newest_offsets = np.zeros(0, np.int64)
        self._versions = np.zeros(0, np.int64)
        # The offsets of each row's corrections, by the rank of their version.
        self._offsets = KeyTimes(self._corrected_rows, self._versions)

    def add(self, batch: StageBatch) -> None:
        """Take note of the corrections among valid records."""
        if len(rows := np.flatnonzero(is_correction(batch, self._generation))):
            corrections = np.zeros(len(rows), _CORRECTION)
            corrections["row"] = self._row_codes(batch)[rows]
            corrections["version"] = batch.events.longs(UPSTREAM_VERSION).values[rows]
            corrections["item"] = batch.events.longs("upstream_index").values[rows]
            corrections["offset"] = batch.offset[rows]
            self._parts.append(corrections)

    def finish(self) -> None:
        """End the first pass."""
        corrections = np.concatenate(self._parts)
        # By row, its newest version first, then by item and offset.
        order = np.lexsort((corrections["offset"], corrections["item"], -corrections["version"], corrections["row"]))
        row, version, item, offset = (corrections[name][order] for name in ("row", "version", "item", "offset"))
        self._corrected_rows, first, group = np.unique(row, return_index=True, return_inverse=True)
        # After a failure, a version is published again.
        is_repeated = np.append(False, (row[1:] == row[:-1]) & (item[1:] == item[:-1]))[: len(row)]
        is_newest = version == version[first][group]
        self._newest_offsets = np.sort(offset[is_newest & ~is_repeated & (item != RETRACTION)])
        self._versions, ranks = np.unique(version, return_inverse=True)
        self._offsets = KeyTimes(row, ranks, offset)

    def superseded_at(self, batch: StageBatch) -> I64:
        """Return for each copy the first offset with a newer version of its row; `ENDLESS` if there is none."""
        versions = batch.events.longs(UPSTREAM_VERSION)
        ranks = np.where(versions.valid, find(self._versions, versions.values), -1)
        return self._offsets.least_after(self._row_codes(batch), ranks)

    def is_superseded(self, batch: StageBatch) -> Mask:
        """Return which events of a batch are not the newest version of their row."""
        is_corrected: Mask = (batch.kind == EVENT) & (find(self._corrected_rows, self._row_codes(batch)) >= 0)
        return is_corrected & (find(self._newest_offsets, batch.offset) < 0)

    def filter_superseded(self, batch: StageBatch) -> StageBatch:
        """Return a batch in which only the newest versions are events."""
        return replace(batch, kind=np.where(self.is_superseded(batch), np.uint8(FILTERED), batch.kind))

    def _row_codes(self, batch: StageBatch) -> I64:
        return combine(upstream_keys(batch, self._rekey).values, batch.events.longs(self._rekey.event_time).values)
