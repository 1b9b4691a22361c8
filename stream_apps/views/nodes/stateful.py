"""What a `Dataflow` needs of the nodes that store rows."""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.storage.changes import Failure
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.store import Store


class StatefulNode(ABC):
    """One node in one partition. An erasure purges its ``stores`` as soon as it is no longer dirty."""

    stores: Sequence[Store]
    queues: Sequence[ChangeQueue] = ()

    @abstractmethod
    def refresh(self, inputs: Sequence[pa.Table | None], failures: list[Failure], *, is_backlog: bool) -> pa.Table:
        """Take the changes of each input, do a portion of the work, and return the changes of the output."""

    @property
    def is_dirty(self) -> bool:
        """Whether it has left work for the next refresh."""
        return any(self.queues)

    def is_behind(self) -> bool:
        """Return whether it has left work that waiting would not reduce."""
        return False

    def state_bytes(self) -> int:
        """Return the size of its state apart from segments."""
        return 0

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {}
        for number, store in enumerate(self.stores):
            state |= with_prefix(f"store{number}", store.state())
        for number, queue in enumerate(self.queues):
            state |= with_prefix(f"queue{number}", queue.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        for number, store in enumerate(self.stores):
            store.restore(part_of(f"store{number}", arrays))
        for number, queue in enumerate(self.queues):
            queue.restore(part_of(f"queue{number}", arrays))
