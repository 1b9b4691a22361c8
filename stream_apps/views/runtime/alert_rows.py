"""The rows of a view that its alerts report when they fire, as the API writes them in JSON.

Only present rows are kept, and those that wait for the alerts to begin. So an erased row leaves like any other.

Here, an "identity" is the key and the time of an alert; all rows with the same identity share one alert. A row is "deferred" if
it has appeared before the view's alerts have begun, and must fire afterwards even if it is gone by then.
"""

import json
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.output.json_values import json_rows
from fluvial.base.results.rows import store_rows
from fluvial.base.results.values import read_values
from fluvial.stream_apps.checkpoints.chunked_dict import ChunkedDict, join_blocks
from fluvial.stream_apps.checkpoints.snapshots import State, blocks_of
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.dataflow import name_results
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.worker.operators.protocol import Arrays

# Any number of rows can share an alert. A few are kept, in case the newest one leaves before the alert fires.
ROWS_PER_ALERT = 4
# Far below Kafka's limit, so that a row never makes its alert too large.
MAX_ROW_BYTES = 100_000
# About what the rows of an alert take in a checkpoint.
_ENTRY_BYTES = 200

# The key of an alert as a text, and its time in epoch ms if the view has one.
Identity = tuple[str, int | None]
# The id and the JSON of some rows, the newest last.
_KeptRows = tuple[tuple[int, str], ...]


class AlertRows:
    """The newest rows of each alert in one partition."""

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._present = ChunkedDict[Identity, _KeptRows]()
        self._deferred: dict[Identity, str] = {}

    def observe(self, changes: pa.Table, identities: Sequence[Identity]) -> None:
        """Note changes of the view's last node, each of which belongs to one of ``identities``."""
        signs, ids = numbers_of(changes, SIGN), numbers_of(changes, ID).tolist()
        for number in np.flatnonzero(signs < 0).tolist():
            identity = identities[number]
            if kept := tuple(row for row in self._present.pop(identity, ()) if row[0] != ids[number]):
                self._present[identity] = kept
        added = _select_newest(np.flatnonzero(signs > 0).tolist(), identities)
        for number, text in zip(added, self._encode(changes.take(added)) if added else (), strict=True):
            if len(text.encode()) <= MAX_ROW_BYTES:
                identity = identities[number]
                self._present[identity] = (*self._present.get(identity, ()), (ids[number], text))[-ROWS_PER_ALERT:]

    def _encode(self, changes: pa.Table) -> list[str]:
        """Return rows as JSON. They are converted to Cassandra's cells and back, to get the types that all readers get."""
        layout = self._view.layout
        cells = store_rows(layout, name_results(self._view, changes), numbers_of(changes, ID), 0)
        texts: list[str] = json_rows(read_values(layout, cells, [name for name, _ in layout.columns])).to_pylist()
        return texts

    def find(self, identity: Identity) -> str | None:
        """Return the JSON of an alert's newest row; None if it is too large, or was added before such rows were kept."""
        kept = self._present.get(identity)
        return kept[-1][1] if kept else self._deferred.get(identity)

    def defer(self, identities: Iterable[Identity]) -> None:
        """Keep the rows of some alerts even if they leave the view."""
        self._deferred |= {identity: text for identity in identities if (text := self.find(identity))}

    def release(self, identity: Identity) -> None:
        """Stop keeping the deferred row of one alert."""
        self._deferred.pop(identity, None)

    def release_all(self) -> None:
        """Stop keeping all deferred rows."""
        self._deferred = {}

    def hand_over(self, identity: Identity, heir: "AlertRows") -> None:
        """Add the rows of an alert to ``heir``, the partition that gets this alert in a resize."""
        if identity in self._present:
            heir._present[identity] = self._present[identity]
        if identity in self._deferred:
            heir._deferred[identity] = self._deferred[identity]

    def state_bytes(self) -> int:
        """Return about the size of `state`."""
        return _ENTRY_BYTES * (len(self._present) + len(self._deferred))

    def state(self) -> State:
        """Return the state. It is an array of its own, so that workers which do not know it can ignore it."""
        if not self._present and not self._deferred:
            return {}
        tail = f"], {json.dumps([*self._deferred.items()])}]".encode()
        return {"alert_rows": join_blocks([b"[[", *self._present.encode_items(), tail])}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        present, deferred = (
            json.loads(blocks_of(arrays["alert_rows"]).array.tobytes()) if "alert_rows" in arrays else ([], [])
        )
        self._present = ChunkedDict((tuple(identity), tuple(map(tuple, rows))) for identity, rows in present)
        self._deferred = {tuple(identity): text for identity, text in deferred}


def _select_newest(numbers: Sequence[int], identities: Sequence[Identity]) -> list[int]:
    """Return the rows that are among the last `ROWS_PER_ALERT` of their alert. The others need no JSON."""
    counts = Counter[Identity]()
    newest = []
    for number in reversed(numbers):
        counts[identities[number]] += 1
        if counts[identities[number]] <= ROWS_PER_ALERT:
            newest.append(number)
    return newest[::-1]
