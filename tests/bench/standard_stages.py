"""The load, the state and the updates of a standard workload's views in a worker's stages, without servers.

Storing the tables takes most of a load, so all views are loaded together. Each then continues alone from that checkpoint.
"""

import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa
from application_input import RowsByTable
from standard_reference import Reference, require_same_rows
from standard_workloads import StandardWorkload, Update
from view_stages import ViewStages

from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView

ROUNDS = 25
START_MS = 1_800_000_000_000
EPOCH_MS = 1_000


@dataclass(frozen=True, slots=True)
class ViewFigures:
    """Times are CPU times.

    Attributes:
        load_seconds: those of the view's steps, without storing the tables.
        state_bytes: the decoded size of what it stores after the load, without the tables.
        input_bytes: the initial rows of its tables, as Avro.
        update_ms: the median of each kind of update that changes one of its tables, including their storing.
    """

    name: str
    load_seconds: float
    state_bytes: int
    input_bytes: int
    update_ms: Mapping[str, float]


class StandardStages(ViewStages):
    """Keeps all changes that the views publish."""

    def __init__(self, declarations: str) -> None:
        super().__init__(declarations)
        self.now_ms = START_MS
        self._changes: dict[str, list[pa.Table]] = {view.name: [] for view in self.catalog.views}

    def note_changes(self, view: PlannedView, changes: pa.Table) -> None:
        self._changes[view.name].append(changes.select([*(column.name for column in view.columns), SIGN]))

    def continue_from(self, other: "StandardStages") -> None:
        """Take the state of stages that have the same tables and views, and maybe further views."""
        self.now_ms = other.now_ms
        self._changes = {name: list(other._changes[name]) for name in self._changes}
        for topic, stage in self.stages.items():
            stage.restore(other.stages[topic].state())

    def run_update(self, rows_by_table: RowsByTable) -> float:
        """Return the CPU milliseconds of an epoch with some rows."""
        self.cpu_seconds = 0.0
        self.now_ms += EPOCH_MS
        for table, rows in rows_by_table.items():
            self.append(self.catalog.tables[table].topic, rows)
        self.end_epoch()
        return 1000 * self.cpu_seconds

    def check(self, expected_rows: RowsByTable) -> None:
        """Raise `WrongRowsError` unless each view has DuckDB's rows."""
        for name, changes in self._changes.items():
            expected = expected_rows[name]
            no_changes = expected[:0].append_column(SIGN, pa.array([], pa.int8()))
            require_same_rows(name, expected, pa.concat_tables(changes or [no_changes]))


class LoadedViews:
    """All views of a workload over its initial rows. ``load_seconds`` is the CPU time of that, with the tables."""

    def __init__(self, workload: StandardWorkload, reference: Reference) -> None:
        self._workload = workload
        self._reference = reference
        self._input_bytes = Counter[str]()
        self._stages = stages = StandardStages(workload.declare(workload.queries))
        for name, table in stages.catalog.tables.items():
            if any(name in view.tables for view in stages.catalog.views):
                for rows in workload.read_initial_rows(name):
                    self._input_bytes[name] += stages.append(table.topic, rows)
        stages.end_epoch()
        self.load_seconds = stages.cpu_seconds
        stages.check(reference.initial_rows)
        for stage in stages.stages.values():
            stage.state()  # updates the sizes in the meters

    def measure_views(self) -> Iterator[ViewFigures]:
        """Run the updates in one view after the other."""
        updates = self._workload.list_updates(ROUNDS)
        for view in self._stages.catalog.views:
            meters = [stage.usage.meters.get(view.name) for stage in self._stages.stages.values()]
            steps = [step for meter in meters if meter is not None for step in meter.steps.values()]
            yield ViewFigures(
                name=view.name,
                load_seconds=sum(step.cpu_seconds for step in steps),
                state_bytes=sum(step.state_bytes for step in steps),
                input_bytes=sum(self._input_bytes[table] for table in view.tables),
                update_ms=self._measure_updates(view, updates),
            )

    def _measure_updates(self, view: PlannedView, updates: Sequence[Update]) -> dict[str, float]:
        stages = StandardStages(self._workload.declare([view.name]))
        stages.continue_from(self._stages)
        times_ms: dict[str, list[float]] = {}
        for update in updates:
            if rows_by_table := {table: rows for table, rows in update.rows.items() if table in view.tables}:
                times_ms.setdefault(update.kind, []).append(stages.run_update(rows_by_table))
        stages.check(self._reference.final_rows)
        return {kind: statistics.median(times) for kind, times in times_ms.items()}
