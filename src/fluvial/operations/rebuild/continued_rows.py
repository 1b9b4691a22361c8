"""All rows of the views that continue a snapshot.

Nodes can list their rows until events expire. Otherwise, the rows are the saved ones and all that the view has computed since its
checkpoints. These overlap, but a replay repeats the versions of the workers, so the newest version of each row is right.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

import numpy as np

from fluvial.formats.columnar.columns import longs
from fluvial.settings import Settings
from fluvial.stream_apps.operators.protocol import StageOutput, TopicColumns
from fluvial.stream_apps.stage import PartitionStage
from fluvial.stream_apps.views.messages.result_records import ViewChanges, cells_to_records, changes_to_records
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.saved.entries import convert_changes
from fluvial.stream_apps.views.saved.folder import SavedView
from fluvial.stream_apps.views.saved.history import open_saved_rows
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.transport.dead_letters import DeadLetter


class ContinuedRows:
    """Collects the output of a `Settler`. Blocking.

    Attributes:
        letters: the dead letters, by the topic of their stage. Workers may not have got so far.
    """

    def __init__(self, settings: Settings, saved_views: Mapping[str, SavedView]) -> None:
        self._settings = settings
        self._saved_views = saved_views
        # Their rows wait in the disk cache.
        self._changes = defaultdict[str, list[tuple[ViewChanges, Segment]]](list)
        self.letters = defaultdict[str, list[DeadLetter]](list)

    def add_output(self, stage: PartitionStage, output: StageOutput) -> None:
        """Keep what a stage has computed."""
        self.letters[stage.plan.topic] += [*output.dead, *output.failures]
        for changes in output.changes:
            if isinstance(changes, ViewChanges) and changes.view.name in self._saved_views:
                segment = Segment(stage.operators_of(ViewOperator)[0].workspace, serialize_rows(changes.rows))
                self._changes[changes.view.name].append((replace(changes, rows=None), segment))

    def read(self, view: PlannedView, stages: Iterable[PartitionStage], generation: int) -> Iterator[TopicColumns]:
        """Yield the rows of a view as records with the first version of a generation. The stages must be settled."""
        if view.name in self._saved_views:
            later = (convert_changes(replace(one, rows=segment.open())) for one, segment in self._changes[view.name])
            with open_saved_rows(self._settings, self._saved_views[view.name], later) as parts:
                for entries in parts:
                    yield cells_to_records(view, entries.select(list(view.layout.cql_types)), generation, 0)
            return
        operators = (one for stage in stages for one in stage.operators_of(ViewOperator) if one.name == view.name)
        for changes in (changes for operator in operators for changes in operator.read_published()):
            records, _ = changes_to_records(replace(changes, generation=generation))
            yield replace(records, columns={**records.columns, "source_offset": longs(np.zeros(len(records.keys)))})
