"""Which keys have changed since their open windows were last published, and when that is due again.

Both only decide when a row is written, never its values, so no checkpoint has them. After a restart, all keys count as changed.
"""

import numpy as np

from fluvial.columnar.records import I64, Mask
from fluvial.engine.layout import grown, no_places


class KeyChanges:
    """The offset of each key's newest change, by key id; −1 if it was before the last restart."""

    def __init__(self) -> None:
        self._offsets = no_places(1)

    @property
    def newest(self) -> int:
        """The offset of the newest change."""
        return int(self._offsets[:-1].max(initial=-1))

    def note(self, keys: I64, offsets: I64, key_count: int) -> None:
        """Note records in the order of their offsets. Those without a key (−1) go to a spare place at the end."""
        self._offsets = grown(self._offsets, key_count + 1, no_places)
        self._offsets[keys] = offsets

    def include(self, other: "KeyChanges") -> None:
        """Add the changes of the same keys in another object."""
        self._offsets = grown(self._offsets, len(other._offsets), no_places)
        shared = self._offsets[: len(other._offsets) - 1]
        np.maximum(shared, other._offsets[:-1], out=shared)

    def keep(self, ids: I64) -> None:
        """Renumber the keys with these ids from 0, and drop the others."""
        self._offsets = np.append(self._of(ids), -1)

    def are_after(self, keys: I64, offset: int) -> Mask:
        """Return which keys have changed after an offset."""
        return self._of(keys) > offset

    def _of(self, keys: I64) -> I64:
        offsets: I64 = grown(self._offsets, int(keys.max(initial=0)) + 2, no_places)[keys]
        return offsets


class ChangeTimer:
    """Lets changes be published at once after a pause, and otherwise at regular intervals."""

    def __init__(self) -> None:
        self._published_through = -2
        self._published_at = -np.inf

    def take_due(self, newest_change: int, now: float, wait_seconds: float) -> int | None:
        """Return the offset after which the caller has to publish all changes; None if there are none, or they can wait."""
        if newest_change <= self._published_through or now < self._published_at + wait_seconds:
            return None
        offset, self._published_through, self._published_at = self._published_through, newest_change, now
        return offset
