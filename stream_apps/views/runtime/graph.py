"""Runs the table and all views of one partition in one loop.

The partition's stage creates the graph. Each view has a runner for each of its parts. A "vertex" identifies the plan of a part,
and views share one runner of a vertex if they can. The "payer" of a runner is the view to which its costs are charged. In the
shuffle topic, a "piece" is the part of a record that is meant for one runner, and the "routes" are a batch's pieces by recipient.

A view that is not at the offset of the others has a *copy* of the table and of each view that it reads. A copy reads the same log
as its original, and so has the same state at the same offset. There, the view joins the others, and its copies are dropped.
Its output is the same either way, so workers need not agree on that moment.

A shuffled record names its recipients (views). A runner that has replaced another sends for both, and so do all its later
copies. So receivers cannot tell that a view has left its sender for a while, and go on sharing their own work.
This needs all copies to read the same events, so an operator reports the other views for which it sends (`Operator.sends_for`).
"""

import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial

from fluvial.errors import FluvialError
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.graph import number_groups
from fluvial.stream_apps.views.messages.shuffle import Piece, Routes
from fluvial.stream_apps.views.runtime.refreshes import RunnerOutput
from fluvial.stream_apps.views.runtime.schedule import cut_batch
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, share_changes
from fluvial.stream_apps.views.runtime.view_operator import GraphOutput, ViewOperator
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.branch import Branch, Graph
from fluvial.stream_apps.worker.isolation.stopwatch import StatementInterruptedError, Stopwatch
from fluvial.stream_apps.worker.operators.batch import EVENT
from fluvial.stream_apps.worker.operators.protocol import Flow
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from fluvial.stream_apps.worker.spare_thread import has_spare_thread, run_jobs


class ViewGraph(Graph):
    """Runs each `Vertex` of a topic once for all views that are at one offset. It stores nothing itself."""

    def __init__(self, plan: TopicPlan, rebuilds: StageRebuilds) -> None:
        self._groups = number_groups(plan.views, plan.topic)
        self._rebuilds = rebuilds
        # How long each group has taken for its last batch. The slowest starts first.
        self._group_seconds = defaultdict[int, float](float)

    def process(self, branches: Sequence[Branch], flows: Mapping[str, Flow], stopwatch: Stopwatch | None) -> None:
        views = _list_views(branches)
        run = _BatchRun(flows, stopwatch)
        if views and views[0].table is None:
            _separate_receivers(views, run.route_records(views[0]))
        else:
            run.store_rows(_find_table(branches), views)
        runners = _list_runners(views)
        groups = defaultdict[int, list[ViewRunner]](list)
        for runner in runners:
            groups[self._groups[runner.view.name]].append(runner)

        def run_group(number: int) -> None:
            started = time.perf_counter()
            run.run_vertices({runner: runners[runner] for runner in groups[number]})
            self._group_seconds[number] = time.perf_counter() - started

        order = sorted(groups, key=lambda number: -self._group_seconds[number]) if has_spare_thread() else groups
        run_jobs([partial(run_group, number) for number in order])
        run.deliver(runners, views)

    def join(self, branches: Sequence[Branch], report_progress: Callable[[], None]) -> None:
        views = _list_views(branches)
        if (table := _find_table(branches)) is not None:
            self._join_table(table, views, branches[0].next_offset, report_progress)
        runners = _list_runners(views)
        has_copies = len(runners) > len({runner.vertex for runner in runners})
        if has_copies:
            _join_runners(views, {})
            runners = _list_runners(views)
        for view in views:
            view.paid_runners = [runner for runner in view.runners if runners[runner] is view]

    def _join_table(
        self, table: TableOperator, views: Sequence[ViewOperator], offset: int, report_progress: Callable[[], None]
    ) -> None:
        joining = []
        origin_offsets = table.table.history.origin_offsets
        for view in views:
            if not view.shares and self._rebuilds.skip_same_events(table.name, view.name, offset, origin_offsets):
                if view.has_rows_of(table):
                    joining.append(view)
                report_progress()  # the comparison may have read all rows
        for view in joining:
            if any(other.table is view.table for other in views if other not in joining):
                view.separate()  # a runner cannot read two tables
            view.share(table)


def _join_runners(views: Sequence[ViewOperator], routes: Routes) -> None:
    """Replace each copy by the first runner that has the same state and the same inputs."""
    originals: dict[Hashable, ViewRunner] = {}
    for view in views:
        joined: list[ViewRunner] = []
        for runner in view.runners:
            inputs = (view.table, _list_scanned(runner, joined), _list_pieces(routes, runner))
            key = (runner.vertex, runner.lineage, runner.logical_partitions, inputs) if runner.can_be_shared else runner
            joined.append(originals.setdefault(key, runner))
        view.replace_runners(joined)


def _separate_receivers(views: Sequence[ViewOperator], routes: Routes) -> None:
    """Give views copies of the runners whose recipients get different input. Their senders have never joined."""
    divided: set[ViewRunner] = set()
    for runner, payer in _list_runners(views).items():
        inputs = {tuple(routes.get((recipient, runner.view.name), ())) for recipient in runner.recipients}
        if len(inputs) > 1 or divided.intersection(_list_scanned(runner, payer.runners)):
            divided.add(runner)
    if divided:
        for view in views:
            view.leave_runners(divided)
        _join_runners(views, routes)


class _BatchRun:
    """One batch on its way through the graph. The error of a vertex only reaches the views that depend on it."""

    def __init__(self, flows: Mapping[str, Flow], stopwatch: Stopwatch | None) -> None:
        self._flows = flows
        self._stopwatch = stopwatch
        self._routes: Routes = {}
        self._has_marks = False
        self._updates: dict[StoredTable | None, list[TableUpdate] | Exception] = {None: []}
        self._outcomes: dict[ViewRunner, RunnerOutput | Exception] = {}

    def route_records(self, view: ViewOperator) -> Routes:
        """Find the recipients in a batch of a shuffle topic."""
        flow = self._flows[view.name]
        self._routes = view.route_records(flow)
        self._has_marks = bool((flow.batch.kind != EVENT).any())
        return self._routes

    def store_rows(self, table: TableOperator | None, views: Sequence[ViewOperator]) -> None:
        """Apply a batch of a table's topic to the table, and to the copies of it."""
        readers = defaultdict[StoredTable | None, list[ViewOperator]](list)
        for view in views:
            readers[view.choose_table(self._flows[view.name])].append(view)
        if table is not None:
            self._updates[table.table] = self._store(table, readers.pop(table.table, []))
        for copy, own_readers in readers.items():
            self._updates[copy] = self._attempt(own_readers[0], partial(self._store, own_readers[0], own_readers))

    def _store(self, owner: TableOperator | ViewOperator, readers: Sequence[ViewOperator]) -> list[TableUpdate]:
        flow = self._flows[owner.name]
        runners = _list_runners(readers)
        updates = owner.store_rows(flow, cut_batch(flow, [runner.schedule for runner in runners]))
        if len(readers) < 2:
            return updates
        plans = [runner.view for runner in runners if runner.dataflow.reads_table]
        return [share_changes(update, plans, readers[0].workspace) for update in updates]

    def run_vertices(self, payers: Mapping[ViewRunner, ViewOperator]) -> None:
        """Run vertices that are listed after their inputs. With a spare thread, the readers of a view run side by side."""
        if not has_spare_thread():
            for runner, payer in payers.items():
                self.run_vertex(runner, payer)
            return
        waiting = dict(payers)
        while waiting:
            # The time of a view is measured in one thread at a time.
            ready: dict[ViewOperator, ViewRunner] = {}
            for runner, payer in waiting.items():
                if waiting.keys().isdisjoint(_list_scanned(runner, payer.runners)):
                    ready.setdefault(payer, runner)
            run_jobs([partial(self.run_vertex, runner, waiting.pop(runner)) for runner in ready.values()])

    def run_vertex(self, runner: ViewRunner, payer: ViewOperator) -> None:
        """Run a vertex after its inputs, unless the batch has nothing for it."""
        flow = self._flows[payer.name]
        inputs = self._collect(payer.table, _list_scanned(runner, payer.runners))
        if isinstance(inputs, Exception):
            self._outcomes[runner] = inputs
            return
        if payer.table is None:
            pieces = _list_pieces(self._routes, runner)
            has_records = bool(pieces) or self._has_marks or runner.counts_all_records
            process = partial(runner.process_shuffled, flow, pieces, inputs.outcomes)
        else:
            has_records = any(update.concerns(runner.schedule) for update in inputs.updates)
            process = partial(runner.process_updates, flow, inputs.updates, inputs.outcomes)
        has_input = has_records or any(outcome.refreshes for outcome in inputs.outcomes.values())
        self._outcomes[runner] = self._attempt(payer, process) if has_input else RunnerOutput()

    def _attempt[Result](self, payer: ViewOperator, work: Callable[[], Result]) -> Result | Exception:
        try:
            with payer.measuring(), self._stopwatch.measuring(payer.name) if self._stopwatch else nullcontext():
                return work()
        except (FluvialError, MemoryError, StatementInterruptedError) as error:
            return error

    def deliver(self, runners: Mapping[ViewRunner, ViewOperator], views: Sequence[ViewOperator]) -> None:
        """Send the messages of each runner once, and give each view its outcomes, or the first error among them."""
        for runner, payer in runners.items():
            if isinstance(outcome := self._outcomes[runner], RunnerOutput):
                payer.outputs.add_messages(self._flows[payer.name].output, runner, outcome)
        for view in views:
            self._flows[view.name].computed = self._collect(view.table, view.runners)
        # The traceback of an error refers to this object. That cycle would keep the memory and the files of a failed view.
        self._updates.clear()
        self._outcomes.clear()

    def _collect(self, table: StoredTable | None, runners: Sequence[ViewRunner]) -> GraphOutput | Exception:
        if isinstance(updates := self._updates[table], Exception):
            return updates
        outcomes = {}
        for runner in runners:
            if isinstance(outcome := self._outcomes[runner], Exception):
                return outcome
            outcomes[runner.view.name] = outcome
        return GraphOutput(updates, outcomes)


def _find_table(branches: Sequence[Branch]) -> TableOperator | None:
    return next((branch.operator for branch in branches if isinstance(branch.operator, TableOperator)), None)


def _list_views(branches: Sequence[Branch]) -> list[ViewOperator]:
    return [branch.operator for branch in branches if isinstance(branch.operator, ViewOperator)]


def _list_runners(views: Sequence[ViewOperator]) -> dict[ViewRunner, ViewOperator]:
    """Return each runner after its inputs, with the view that pays for it: its own, or else its first reader."""
    runners: dict[ViewRunner, ViewOperator] = {}
    for view in views:
        for runner in view.runners:
            runners.setdefault(runner, view)
    return runners | {view.runners[-1]: view for view in reversed(views)}


def _list_scanned(runner: ViewRunner, runners_of_view: Iterable[ViewRunner]) -> tuple[ViewRunner, ...]:
    return tuple(other for other in runners_of_view if other.view.name in runner.scans.names)


def _list_pieces(routes: Routes, runner: ViewRunner) -> tuple[Piece, ...]:
    return tuple(routes.get((runner.recipients[0], runner.view.name), ()))
