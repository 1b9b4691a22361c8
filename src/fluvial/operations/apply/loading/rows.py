"""Collects all rows of the views that continue a stored state, so that `fluvial apply` can publish them in a new generation.

As long as no events have expired, the nodes of a view can list its rows. Afterwards, the rows are the published ones plus all
that the view has computed since its checkpoints. These overlap, but a replay repeats the versions of the workers, so the newest
version of each row is right.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import Mask
from fluvial.base.query.views.versions import VERSION, scan_versions
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.result_records import (
    TopicColumns,
    ViewChanges,
    cells_to_records,
    changes_to_records,
)
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.saved.entries import convert_changes, convert_scanned_rows, describe_entries
from fluvial.stream_apps.views.saved.folder import SavedView
from fluvial.stream_apps.views.saved.history import RowHistory, open_saved_rows, read_declared_history
from fluvial.stream_apps.views.saved.merging import open_merge
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage

# In a seed of a view, the prefix of the arrays with its rows. Workers ignore these.
_SEEDED_ROWS = "continued_rows"


def choose_rows_topic(view: PlannedView) -> str:
    """Return the topic whose first seed has the rows of a view."""
    return min(view.topics.values())


class ContinuedRows:
    """Collects the published rows of views, and the output of the stages that a command runs. Blocking.

    The published rows of a view are either among the ``saved_views`` of a snapshot, or `read_published` reads them.

    Attributes:
        letters: the dead letters, by the topic of their stage. Workers may not have got so far.
    """

    def __init__(self, settings: Settings, saved_views: Mapping[str, SavedView]) -> None:
        worker = settings.worker
        self._settings = settings
        self._workspace = open_workspace(worker.view_cache_dir, worker.view_memory_mb, worker.view_disk_mb)
        self._saved_views = saved_views
        # By view: the published rows, and the changes computed since. Both wait in the disk cache.
        self._entries: dict[str, list[Segment]] = {}
        self._changes = defaultdict[str, list[tuple[ViewChanges, Segment]]](list)
        self.letters = defaultdict[str, list[DeadLetter]](list)

    def read_published(self, view: PlannedView) -> RowHistory:
        """Read a view's rows from the storage and the result topic if these have all, because Cassandra may have lost some."""
        settings = self._settings
        self._entries[view.name] = []
        add = partial(self._add, view.name)
        history = read_declared_history(settings, open_checkpoints(settings).storage, view.layout).skip_lost_files()
        if history.gap or history.saved.layout != view.layout:
            with cassandra_errors(), connected(settings.cassandra, "write") as session:
                for cells in scan_versions(session, settings.cassandra.keyspace, view.layout, view.layout.cql_types):
                    add(convert_scanned_rows(view.layout, cells))
            # The topic has what the sinks have written during that scan, and what they have yet to write.
            history = read_declared_history(settings, None, view.layout)
        history.read_entries(add)
        return history

    def read_newer(self, history: RowHistory) -> None:
        """Add the rows that were published since `read_published` has returned a history."""
        log = read_logs(self._settings, [history.topic])[history.topic]
        saved = replace(history.saved, next_offsets=history.log.end_offsets)
        replace(history, saved=saved, log=log).read_topic(partial(self._add, saved.layout.name))

    def _add(self, view_name: str, entries: pa.Table) -> None:
        """Keep some published rows of a view in the disk cache."""
        if len(entries):
            self._entries[view_name].append(Segment(self._workspace, serialize_rows(entries)))

    def collect(self, view: PlannedView) -> None:
        """Keep what a view computes from now on, also if it has no rows yet."""
        self._entries.setdefault(view.name, [])

    def read_cells(self, view: PlannedView) -> Iterator[pa.Table]:
        """Yield the present rows of a view after `collect`, in parts."""
        self._merge_changes(view)
        return self.read_entries(view)

    def add_output(self, stage: PartitionStage, output: StageOutput) -> None:
        """Keep what a stage has computed."""
        self.letters[stage.plan.topic] += [*output.dead, *output.failures]
        for changes in (one for one in output.changes if isinstance(one, ViewChanges)):
            if changes.view.name in self._saved_views or changes.view.name in self._entries:
                segment = Segment(self._workspace, serialize_rows(changes.rows))
                self._changes[changes.view.name].append((replace(changes, rows=None), segment))

    def state(self, view: PlannedView) -> State:
        """Return the rows of a settled view for its seed, unless a snapshot has them."""
        if view.name not in self._entries:
            return {}
        self._merge_changes(view)
        numbered = enumerate(self._entries[view.name])
        return with_prefix(_SEEDED_ROWS, {str(number): segment.state() for number, segment in numbered})

    def drop(self, view: PlannedView, find_dropped: Callable[[pa.Table], Mask]) -> None:
        """Remove some of the present rows of a view, unless its nodes list them."""
        self._rewrite(view, lambda entries: entries.filter(~find_dropped(entries)))

    def _rewrite(self, view: PlannedView, rewrite_entries: Callable[[pa.Table], pa.Table]) -> None:
        if view.name in self._entries:
            self._merge_changes(view)
        elif view.name not in self._saved_views:
            return
        kept_parts = map(rewrite_entries, self._read_newest(view))
        self._entries[view.name] = [Segment(self._workspace, serialize_rows(part)) for part in kept_parts if len(part)]
        self._changes[view.name].clear()

    def convert(self, deployed: PlannedView, view: PlannedView, convert_cells: Callable[[pa.Table], pa.Table]) -> None:
        """Give the present rows of a settled view another layout, unless its nodes list them."""

        def convert_entries(entries: pa.Table) -> pa.Table:
            cells = convert_cells(entries.select(list(deployed.layout.cql_types)))
            return convert_scanned_rows(view.layout, cells.append_column(VERSION, entries[VERSION]))

        self._rewrite(deployed, convert_entries)

    def _merge_changes(self, view: PlannedView) -> None:
        with open_merge(self._settings) as merge:
            for entries in chain(self.read_entries(view), self._read_changes(view)):
                merge.add(entries)
            self._entries[view.name] = []
            self._changes[view.name].clear()
            for entries in cut_portions(merge.read_rows()):
                self._add(view.name, entries)

    def restore(self, view_name: str, arrays: Arrays) -> None:
        """Take over the rows in a seed of a view, if it has any."""
        segments = (Segment.of_state(self._workspace, part) for part in part_of(_SEEDED_ROWS, arrays).values())
        self._entries.setdefault(view_name, []).extend(segments)

    def read(self, view: PlannedView, stages: Iterable[PartitionStage], generation: int) -> Iterator[TopicColumns]:
        """Yield the rows of a view as records with the first version of a generation. Call `state` first."""
        if view.name in self._entries or view.name in self._saved_views:
            for entries in self._read_newest(view):
                yield cells_to_records(view, entries.select(list(view.layout.cql_types)), generation, 0)
            return
        operators = (one for stage in stages for one in stage.operators_of(ViewOperator) if one.name == view.name)
        for changes in (changes for operator in operators for changes in operator.read_published()):
            records, _ = changes_to_records(replace(changes, generation=generation))
            yield replace(records, columns={**records.columns, "source_offset": longs(np.zeros(len(records.keys)))})

    def _read_newest(self, view: PlannedView) -> Iterator[pa.Table]:
        if view.name in self._entries:
            yield from self.read_entries(view)
            return
        with open_saved_rows(self._settings, self._saved_views[view.name], self._read_changes(view)) as parts:
            yield from parts

    def read_entries(self, view: PlannedView) -> Iterator[pa.Table]:
        """Yield the entries that it has read, merged or restored."""
        return (segment.open().cast(describe_entries(view.layout)) for segment in self._entries[view.name])

    def _read_changes(self, view: PlannedView) -> Iterator[pa.Table]:
        return (convert_changes(replace(one, rows=segment.open())) for one, segment in self._changes[view.name])
