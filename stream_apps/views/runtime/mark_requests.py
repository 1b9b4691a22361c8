"""Decides when a view asks for a refresh in its own partition, by writing a mark there.

A view needs a mark if the runner of one of its parts has work that needs no new epoch, has pending alerts, or has to learn the
worker's memory limit. A view without barriers also ends its local epochs that way. A runner rests between refreshes for a time
that depends on their cost.

Only the marks in the log have an effect on the view. So this decision may use clocks, and none of it is in a checkpoint.
"""

import math
from collections.abc import Iterable, Sequence

from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.stream_apps.plan.views.step import ViewStep
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import AlertMark, add_mark, refresh_mark, with_memory_limit
from fluvial.stream_apps.views.runtime.progress import ViewProgress
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import OperatorContext, StageOutput

# The shares of its time that a partition spends on the statements of one view: while records keep arriving, and afterwards.
# So an expensive view is refreshed less often, and leaves the threads to the others.
BUSY_SHARE = 0.1
IDLE_SHARE = 0.5


class MarkRequests:
    """Writes the marks that one view needs in its own partition, and tells the `EpochPacer` what it needs of barriers."""

    def __init__(self, step: ViewStep, context: OperatorContext) -> None:
        self._step = step
        self._context = context
        self._generations = {part.name: context.deployment.generation(part.name) for part in step.view.parts}
        self._timer = Flush(FlushReason.TIMER, -math.inf)
        # The names of the runners that need a mark, as of the last `review`.
        self._due_names: set[str] = set()
        # The result of `_find_rows_due`, and the number of refreshes after which it was found.
        self._rows_due = (0.0, 0)

    def review(self, runners: Sequence[ViewRunner], dirty: Sequence[ViewRunner], newest_event_ms: int) -> ViewProgress:
        """Note which runners need a mark, and return the progress of the view.

        ``runners`` are those of the views that it reads, followed by its own, and ``dirty`` is a subset of them.
        """
        *scanned, own = runners
        continuing = list(filter(can_continue, scanned))
        own_has_work = own in dirty if own.input.is_local else can_continue(own)
        due = [*continuing, *filter(self._needs_memory_mark, runners)]
        if own_has_work or self._needs_alert_mark(own):
            due.append(own)
        self._due_names = {runner.view.name for runner in due}
        clock_due_ms = min(runner.dataflow.status.clock_due_ms for runner in runners)
        return ViewProgress(
            view=self._step.view,
            place=self._step.place,
            partition=self._context.partition,
            generations=self._generations,
            has_barriers=not own.input.is_local,
            is_dirty=bool(dirty),
            is_bystander=all(runner is not own and runner.input.is_in_epoch for runner in dirty),
            needs_mark=bool(due),
            rest_seconds=max(map(_choose_rest, runners)),
            clock_due_ms=clock_due_ms,
            rows_due_ms=max(clock_due_ms, self._find_rows_due(runners)),
            newest_change_ms=max(newest_event_ms, *(runner.input.newest_change_ms for runner in runners)),
            awaited_ms=max(runner.input.awaited_ms for runner in runners),
            newest_scanned_epoch=max((runner.input.newest_epoch for runner in scanned), default=0),
            scanned_entries=own.input.count_scanned_entries(),
            last_barrier=own.input.last_barrier,
            newest_epoch=own.input.newest_epoch,
            finished_epoch=own.input.finished_epoch,
            left_out_epoch=max(runner.input.failed_epoch for runner in runners),
            refreshes=sum(runner.activity.refreshes for runner in (own, *continuing)),
            published_before=min((runner.activity.published_before for runner in dirty), default=0),
        )

    def _find_rows_due(self, runners: Sequence[ViewRunner]) -> float:
        """Return when the clock next changes a row of a view with a lag, or an earlier time. It is searched once per epoch."""
        view = self._step.view
        if not view.declared.lag_ms or not view.has_clock:
            return 0.0
        due_ms, searched_after = self._rows_due
        refreshes = sum(runner.activity.refreshes for runner in runners)
        if refreshes != searched_after and not any(runner.input.is_in_epoch for runner in runners):
            clocks = (clock for runner in runners for clock in runner.list_clock_filters())
            due_ms = min((clock.find_next_change(view.declared.lag_ms) for clock in clocks), default=math.inf)
            self._rows_due = (due_ms, refreshes)
        return due_ms

    def list_unpublished_offsets(self, runners: Sequence[ViewRunner]) -> list[int]:
        """Return for each runner or alert that waits for a refresh the offset from which on it does."""
        offsets = [
            runner.activity.published_before for runner in runners if runner.is_dirty or self._needs_memory_mark(runner)
        ]
        alert_offset = self._find_pending_alert(runners[-1])
        return offsets if alert_offset is None else [*offsets, alert_offset]

    def add_after_batch(self, runners: Sequence[ViewRunner], output: StageOutput) -> None:
        """Add the marks that need not wait for the timer."""
        unmarked = self._list_unmarked(runners)
        self._add_marks(output, (one for one in unmarked if self._is_rested(one) or one.dataflow.is_behind))

    def add_at_flush(self, request: Flush, runners: Sequence[ViewRunner], output: StageOutput) -> None:
        """Add the marks that are due to ``output``. At a timer, runners that are still resting get none."""
        if request.reason is FlushReason.TIMER:
            self._timer = request
            self._add_marks(output, filter(self._is_rested, self._list_unmarked(runners)))
        else:
            self._add_marks(output, self._list_unmarked(runners))

    def _list_unmarked(self, runners: Sequence[ViewRunner]) -> list[ViewRunner]:
        return [runner for runner in runners if runner.view.name in self._due_names and not runner.activity.awaits_mark]

    def _is_rested(self, runner: ViewRunner) -> bool:
        """Return whether the timer has fired since its last mark, and late enough for its lag and its last refresh."""
        if runner.input.is_local and not can_continue(runner):
            recent_times = self._timer.recent_times.get(self._step.view.name, ())
            if not self._timer.starts_epochs or time_of(runner.input.finished_epoch) in recent_times:
                return False
        return self._timer.now > runner.activity.marked_at + (
            _choose_rest(runner) if self._timer.measures_costs else 0.0
        )

    def _needs_memory_mark(self, runner: ViewRunner) -> bool:
        """Return whether a runner needs a mark only in order to get this worker's memory limit.

        A view with barriers cannot wait for its next mark, because all of these may come from other workers.
        """
        memory_mb = self._context.settings.view_memory_mb
        if not runner.input.is_local:
            return memory_mb != runner.dataflow.memory_mb
        return memory_mb > runner.dataflow.memory_mb and runner.dataflow.status.needs_memory

    def _needs_alert_mark(self, runner: ViewRunner) -> bool:
        """Return whether a runner has pending alerts, and no epoch whose end would update them."""
        if runner.alerts is None or self._find_pending_alert(runner) is None:
            return False
        return not runner.alerts.has_begun or not runner.is_dirty

    def _find_pending_alert(self, runner: ViewRunner) -> int | None:
        """Return the offset of the first change whose alert has yet to fire or resolve, unless a command holds it."""
        if (alerts := runner.alerts) is None:
            return None
        rebuild = self._context.deployment.rebuilds.get(self._step.name)
        # `fluvial apply` writes the `AlertMark`, when the rows are complete.
        is_held = rebuild is not None and rebuild.is_unfinished and not alerts.has_begun
        return None if is_held else next(iter(alerts.pending.values()), None)

    def _add_marks(self, output: StageOutput, runners: Iterable[ViewRunner]) -> None:
        context = self._context
        memory_mb = context.settings.view_memory_mb
        for runner in runners:
            runner.activity.expect_mark(self._timer.now)
            name = runner.view.name
            if self._needs_alert_mark(runner):
                mark = AlertMark(MAX_OFFSET).as_record(context.plan, context.partition, name, context.generation)
            else:
                mark = refresh_mark(context.plan, context.partition, {name: self._generations[name]})
            if memory_mb != runner.dataflow.memory_mb:
                mark = with_memory_limit(mark, memory_mb)
            add_mark(output.marks, mark)


def can_continue(runner: ViewRunner) -> bool:
    """Return whether a runner has work that a refresh would advance without a new epoch."""
    return runner.input.is_due or runner.dataflow.is_behind or runner.dataflow.needs_table


def _choose_rest(runner: ViewRunner) -> float:
    """Return how many seconds apart the refreshes of a runner should be, judging by the cost of the last one."""
    is_busy = runner.schedule.unrefreshed_bytes and runner.is_dirty and not runner.input.is_due
    return runner.activity.statement_seconds / (BUSY_SHARE if is_busy else IDLE_SHARE)
