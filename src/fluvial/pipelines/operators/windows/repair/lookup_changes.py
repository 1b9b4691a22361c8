"""The former positions of a pipeline's lookups, with which some of its rows and open windows were computed (R102).

Enriching an event again at these positions gives the keys that it has had, whose rows are recomputed or deleted. If a version
arrives at 12:00 that moves a meter from building A to B as of 09:00, the rows of both from 09:00 to 12:00 are outdated.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.operators.functions import apply_functions
from fluvial.pipelines.operators.lookup.enrichment import Enrichment, LiveEnrichment, LookupChange
from fluvial.pipelines.operators.windows.repair.pending import EntryKind, blank_entries
from fluvial.pipelines.repair.ranges import ENDLESS
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table
from fluvial.stream_apps.worker.operators.batch import StageBatch, take_batch

# The mark at `offset` has replaced the `position` of a `lookup`, at which events through the time `last` were enriched.
FORMER = fields("offset lookup position last")


@dataclass(frozen=True, slots=True)
class EnrichmentHistory:
    """The lookups as of the end of a job, and their positions before that, `FORMER` each."""

    current: Enrichment
    former: Table

    def since(self, offset: int) -> "EnrichmentHistory":
        """Return the history without the positions that marks before an offset have replaced."""
        return replace(self, former=self.former[self.former["offset"] >= offset])

    def changed_events(self, batch: StageBatch) -> StageBatch:
        """Return each event whose match has changed, as the pipeline has read it at any of the positions.

        Raises:
            PipelineError: a function of the pipeline fails.
        """
        matches = self.all_matches(batch)
        _, event, counts = np.unique(matches.offset, return_inverse=True, return_counts=True)
        return apply_functions(self.current.pipeline, take_batch(matches, np.flatnonzero(counts[event] > 1)))

    def all_matches(self, batch: StageBatch) -> StageBatch:
        """Return `Enrichment.all_matches` at the current and former positions."""
        former = self.former[np.argsort(self.former["position"], kind="stable")]
        return self.current.all_matches(batch, [former[former["lookup"] == n] for n in range(len(self.current.tables))])


class FormerPositions:
    """The former positions that the pending entries of one partition still need. Not thread-safe."""

    def __init__(self, enrichment: LiveEnrichment) -> None:
        self._enrichment = enrichment
        self._former = np.zeros(0, FORMER)

    def note(self, changes: Iterable[LookupChange], newest_ms: int) -> Table:
        """Return the pending entries for changes. No event so far is after ``newest_ms``, so later versions need none."""
        backdated = np.array([change for change in changes if change.valid_from <= newest_ms], np.int64).reshape(-1, 4)
        former = np.zeros(len(backdated), FORMER)
        entries = blank_entries(len(backdated))
        former["offset"], former["lookup"], former["position"], valid_from = backdated.T
        entries["key"] = former["offset"]
        entries["first"] = np.maximum(valid_from, -ENDLESS)
        entries["kind"] = EntryKind.LOOKUP_MARK
        entries["events"] = 1
        former["last"] = entries["last"] = newest_ms
        self._former = np.concatenate([self._former, former])
        return entries

    def repeat(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Add the positions of an earlier `state`, whose entries are pending again."""
        earlier = load_table(arrays, "former_positions", lambda n: np.zeros(n, FORMER))
        self._former = np.concatenate([earlier, self._former])

    def for_job(self) -> EnrichmentHistory:
        """Return the current and the former positions. Later batches do not change the result."""
        return EnrichmentHistory(self._enrichment.current, self._former)

    def forget_settled(self, entries: Table) -> None:
        """Forget the positions that none of these pending entries needs: all windows of their time are closed and repaired."""
        unsettled = entries[(entries["is_due"] == 1) | (entries["wake_at"] < ENDLESS)]
        window = self._enrichment.current.pipeline.window
        self._former = self._former[window.last_end(self._former["last"]) >= unsettled["first"].min(initial=ENDLESS)]

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        return {**store_table("former_positions", self._former, buffer)}

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned."""
        self._former = load_table(arrays, "former_positions", lambda n: np.zeros(n, FORMER)).copy()
