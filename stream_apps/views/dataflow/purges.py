"""Erases ids from the state of a view, at an `ErasureMark`.

The rows of the table flow on as ordinary removals, which correct every derived row. But a store keeps a removed row until its
segments are merged. So a *purge* follows the removals from node to node, and compacts the stores of each one as soon as it has
no dirty rows left. Through an exchange, it travels as a stream without bytes.
"""

from collections.abc import Container, Mapping, Sequence

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.plan.nodes import Exchange, Node, Scan
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.store import Store


class Purges:
    """The purges of one place. ``pending`` has the numbers of the nodes that they have reached."""

    def __init__(self, view: PlannedView, place: str) -> None:
        self._nodes = view.nodes
        self._place = place
        self.pending: set[int] = set()

    def begin_at_table(self) -> None:
        """Start one. Do so even if no row was erased: an earlier version of a row may have had the id."""
        self.pending |= {
            number for number, node in enumerate(self._nodes) if isinstance(node, Scan) and node.table == self._place
        }

    def advance(self, stores: Mapping[int, Sequence[Store]], unfinished: Container[int]) -> list[int]:
        """Compact what a refresh has left clean, and return the exchanges through which purges continue."""
        purged: set[Node] = set()
        exchanges = []
        for number, node in enumerate(self._nodes):
            if not purged.isdisjoint(node.inputs):
                if isinstance(node, Exchange):
                    exchanges.append(number)
                else:
                    self.pending.add(number)
            if number not in self.pending or number in unfinished:
                continue
            for store in stores.get(number, ()):
                store.purge()
            self.pending.remove(number)
            purged.add(node)
        return exchanges

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return {"purges": np.array(sorted(self.pending), np.int64)}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.pending = set(arrays["purges"].tolist())
