"""Count what a join leaves out: right events without a left one, and the matches after the first (R117)."""

import numpy as np

from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.records import I64, Mask, is_null
from fluvial.pipelines.declare.joins import MATCHED, MATCHES, UPSTREAM_IDENTITY_HASH
from fluvial.pipelines.operators.join.buffer import EventBuffer
from fluvial.pipelines.operators.join.matching import KEY_HASH, ORIGIN, Columns, JoinResult, concat_events
from fluvial.pipelines.repair.ranges import combine
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.worker.operators.protocol import Arrays

_TIME = "time"
_ID = "id"


class LeftOutCounter:
    """The counts of one partition. They describe the first versions of joined events: repairs do not change them."""

    def __init__(self, event_time: str) -> None:
        self._event_time = event_time
        self._not_yet_matched = EventBuffer(_TIME)
        self._unmatched_right = 0
        self._further_matches = 0

    @property
    def counts(self) -> dict[str, int]:
        """The ledger's part, without what is 0."""
        counts = {"unmatched_right": self._unmatched_right, "further_matches": self._further_matches}
        return {name: count for name, count in counts.items() if count}

    @property
    def size_bytes(self) -> int:
        """The memory that it takes. Safe to call while another thread changes it."""
        return self._not_yet_matched.size_bytes

    def add(self, rights: Columns, is_late: Mask) -> None:
        """Remember new right events. A late one may match left events that are no longer in memory, so it is not counted."""
        times = values_of(rights, self._event_time)
        self._not_yet_matched.add({_TIME: longs(times[~is_late]), _ID: longs(self._identify(rights)[~is_late])})

    def note_matches(self, rights: Columns, joined: JoinResult) -> None:
        """Apply the result of joining some left events with ``rights``."""
        if not len(joined.matched_rights):
            return
        events = joined.batch.events
        self._further_matches += int(events.longs(MATCHES).values.sum() - events.longs(MATCHED).values.sum())
        last = int(values_of(rights, self._event_time)[joined.matched_rights].max())
        self._not_yet_matched.discard(_ID, self._identify(rights)[joined.matched_rights], last)

    def expire_before(self, time: int) -> None:
        """Count the remaining right events before a time as unmatched."""
        if parts := self._not_yet_matched.take_before(time):
            self._unmatched_right += len(np.unique(values_of(concat_events(parts), _ID)))

    def state(self) -> State:
        """Return a copy of the state."""
        return {
            **with_prefix("waiting", self._not_yet_matched.state()),
            "counts": np.array([self._unmatched_right, self._further_matches], np.int64),
        }

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned. A checkpoint may have none."""
        if arrays:
            self._not_yet_matched.restore(part_of("waiting", arrays))
            self._unmatched_right, self._further_matches = arrays["counts"].tolist()

    def _identify(self, rights: Columns) -> I64:
        """Return a number for each right event, which its repetitions at the same time share."""
        identities = combine(values_of(rights, UPSTREAM_IDENTITY_HASH), values_of(rights, KEY_HASH))
        identities = combine(identities, values_of(rights, self._event_time))
        return np.where(is_null(rights[UPSTREAM_IDENTITY_HASH]), values_of(rights, ORIGIN), identities)
