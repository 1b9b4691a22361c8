"""Lets an edited view take over from the version that it replaces, so that only the rows which differ are published.

    offset in the log        before the mark               after the mark
    replaced version         publishes its changes         publishes nothing
    new version              holds them in its state       publishes its changes

`fluvial apply` writes the mark once the new version has caught up. It then compares the held rows with the published ones, and
publishes the differences. Their version is above all of the replaced view, and below all that follow the mark.

The replaced version must end at an offset, and not at a revision. A row that is equal in both is not written again, so nothing
would protect it from a worker that has lost its partition, and has read further than the next owner.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import LOGICAL_PARTITION
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import ViewStep
from fluvial.stream_apps.views.epochs.outbox import OutputBuffer
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays, OperatorContext

# In the checkpoint of the operator that has the last node of a view: the generation of the last mark that it has followed.
SWITCHED_TO = "switched_to"
_POSITION = "switchover.position"
_ROWS = "switchover.rows"


class _StoredPosition(NamedTuple):
    """The generation of the last mark or -1, and whether the held rows have `LOGICAL_PARTITION`."""

    marked_generation: int
    has_partitions: int


class Switchover:
    """Decides whether a view may publish its changes in one partition. It does nothing outside an edit."""

    def __init__(self, step: ViewStep, context: OperatorContext, workspace: Workspace) -> None:
        view = self._view = step.view
        has_last_node = view.nodes[-1].traits.place == step.place
        self._workspace = workspace
        self._generation = context.generation
        self._is_replaced = has_last_node and step.is_replaced
        self._is_new = has_last_node and not step.is_replaced and context.deployment.view_rebuild(view.name).holds_rows
        self._marked_generation = -1
        self._has_partitions = False
        self._held: OutputBuffer | None = None

    @property
    def is_done(self) -> bool:
        """Whether it has read the mark of the present edit."""
        return self._is_present_edit(self._marked_generation)

    def _is_present_edit(self, generation: int) -> bool:
        if self._is_replaced:
            return generation > self._generation
        return self._is_new and generation == self._generation

    def admit(self, changes: pa.Table) -> bool:
        """Return whether some changes of the last node are to be published now. If not, a new version holds them."""
        if self._is_replaced:
            return not self.is_done
        if not self._is_new or self.is_done:
            return True
        if self._held is None:
            self._has_partitions = LOGICAL_PARTITION in changes.schema.names
            self._held = _open_buffer(self._view, self._workspace, has_partitions=self._has_partitions)
        self._held.hold(changes)
        return False

    def follow_mark(self, generation: int) -> None:
        """Note a mark, after the changes at its offset."""
        if self._is_present_edit(generation):
            self._marked_generation = generation

    def summarize(self) -> dict[str, int]:
        """Return the value in the checkpoint by which `fluvial apply` sees that this partition has read the mark."""
        return {SWITCHED_TO: self._marked_generation} if self.is_done else {}

    def state(self) -> State:
        """Return the state, which is empty outside an edit."""
        if self._held is None and not self.is_done:
            return {}
        position = np.array(_StoredPosition(self._marked_generation, self._has_partitions), np.int64)
        return {_POSITION: position, **(with_prefix(_ROWS, self._held.state()) if self._held is not None else {})}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned, unless that was for an edit which has ended."""
        if _POSITION not in arrays:
            return
        position = _StoredPosition(*arrays[_POSITION].tolist())
        self.follow_mark(position.marked_generation)
        if self._is_new:
            self._has_partitions = bool(position.has_partitions)
            self._held = _restore_buffer(self._view, self._workspace, arrays)


def read_held_rows(view: PlannedView, workspace: Workspace, arrays: Arrays) -> Iterator[pa.Table]:
    """Yield the rows that the new version of a view had at the mark, from its checkpoint in one partition."""
    buffer = _restore_buffer(view, workspace, arrays)
    while buffer:
        if (rows := buffer.release(None)) is not None:
            yield rows


def _restore_buffer(view: PlannedView, workspace: Workspace, arrays: Arrays) -> OutputBuffer | None:
    if not (stored_rows := part_of(_ROWS, arrays)):
        return None
    position = _StoredPosition(*arrays[_POSITION].tolist())
    buffer = _open_buffer(view, workspace, has_partitions=bool(position.has_partitions))
    buffer.restore(stored_rows)
    return buffer


def _open_buffer(view: PlannedView, workspace: Workspace, *, has_partitions: bool) -> OutputBuffer:
    return OutputBuffer(workspace, view, (LOGICAL_PARTITION,) if has_partitions else ())
