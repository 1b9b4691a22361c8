"""Turn the records of a partition into the events that a replay aggregates, by a worker's rules."""

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.transport.dead_letter_limit import CheckedRecords, DeadLetterLimit
from fluvial.base.transport.erased import NOTHING_ERASED, ErasedOffsets, without_erased
from fluvial.base.transport.passed_ranges import NOTHING_PASSED, PassedRanges
from fluvial.pipelines.operators.lookup.enrichment import Enrichment
from fluvial.pipelines.operators.selection import Selection
from fluvial.pipelines.operators.windows.row_selection import Corrections, live_corrections, new_selection
from fluvial.pipelines.repair.versions import Versions
from fluvial.pipelines.replay.plan import ReplayPlan
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.validation import validate_records


class PartitionReader:
    """Decodes and validates the records of one partition except for erased ones, and counts the invalid ones.

    If there are ``versions``, all records must first pass through `add_versions`.
    """

    def __init__(
        self,
        plan: ReplayPlan,
        decoder: Decoder,
        worker: WorkerSettings,
        upstream_partitions: int,
        erased: ErasedOffsets = NOTHING_ERASED,
        generation: int = 0,
        enrichment: Enrichment | None = None,
        passed: PassedRanges = NOTHING_PASSED,
    ) -> None:
        """``generation`` is that of the pipeline's workers, and ``enrichment`` has its lookups."""
        self._enrichment = enrichment
        self._plan = plan
        self._erased = erased
        self._decoder = decoder
        self._max_ahead_ms = int(worker.max_ahead_seconds * 1000)
        self._upstream_partitions = upstream_partitions
        self._limit = DeadLetterLimit(ratio=worker.dead_letter_ratio, run=worker.dead_letter_run, passed=passed)
        self._generation = generation
        pipeline = plan.pipeline
        self._corrections: Corrections = "keep" if plan.lateness != "declared" else "filter"
        self.versions = None
        if pipeline.window.keeps_only_newest:
            self._corrections = live_corrections(pipeline)
        elif pipeline.rekey is not None and pipeline.reads_rows and self._corrections == "keep":
            self.versions = Versions(pipeline.rekey, generation)
        self._selection: Selection | None = None
        self._last_offset = -1
        self.invalid_records = 0

    def add_versions(self, records: RecordColumns) -> None:
        """Take note of the corrections of upstream rows."""
        assert self.versions is not None
        self.versions.add(self._validate(without_erased(records, self._erased))[0])

    def select_events(self, records: RecordColumns) -> StageBatch | None:
        """Return the valid records. The same rules apply as in a worker.

        Raises:
            DeadLetterLimitError: too many records are invalid.
        """
        records = without_erased(records, self._erased)
        if not len(records):
            return None
        upstream = self._upstream_partitions
        batch, errors = self._validate(records)
        self._limit.note(CheckedRecords(records, errors))
        if self._selection is None or records.offset[0] <= self._last_offset:  # a pass begins
            self._selection = new_selection(
                self._plan.pipeline, self._corrections, generation=self._generation, upstream_partitions=upstream
            )
        self._last_offset = int(records.offset[-1])
        batch, rejections = self._selection.apply(
            records, batch if self._enrichment is None else self._enrichment.apply(batch)
        )
        self.invalid_records += len(errors) + sum(len(rejection.offsets) for rejection in rejections)
        return batch if self.versions is None else self.versions.filter_superseded(batch)

    def _validate(self, records: RecordColumns) -> tuple[StageBatch, list[RowError]]:
        return validate_records(
            records,
            self._decoder.decode(records),
            self._plan.topic,
            max_ahead_ms=self._max_ahead_ms,
            upstream_partitions=self._upstream_partitions,
        )
