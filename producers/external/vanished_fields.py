"""Warns when the events of an external topic no longer have a declared field, which then reads as null.

Many formats leave out a null. So a field only counts as vanished if its absence begins together with a new field, or lasts long.
Only the first and the last event of each batch are examined. Changing tables do not use this: they count such rows instead.
"""

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

log = logging.getLogger(__name__)

LONG_ABSENCE_EVENTS = 1_000
# A producer may use values as names.
MAX_REMEMBERED_NAMES = 1_000
REMEDY = "declare aliases if it was renamed, or defaults if it was dropped or is optional"


@dataclass(frozen=True, slots=True)
class FieldSample:
    """The declared paths that one event lacks (``absent``), and its names that the declaration does not read (``unread``)."""

    absent: frozenset[str]
    unread: frozenset[str]


@dataclass(frozen=True, slots=True)
class BatchFields:
    """Samples of the first and the last event of a batch. ``filled`` paths have a value in any of its ``events``."""

    partition: int
    events: int
    first: FieldSample
    last: FieldSample
    filled: frozenset[str]


@dataclass(slots=True)
class _Partition:
    """What the batches of one partition have shown.

    Attributes:
        last: the newest sample.
        unread: all unread names so far.
        absences: for how many events each path has been absent.
        vanished: the paths that count as vanished.
    """

    last: FieldSample | None = None
    unread: set[str] = field(default_factory=set)
    absences: Mapping[str, int] = field(default_factory=dict)
    vanished: set[str] = field(default_factory=set)


class VanishedFields:
    """Follows the batches of one source. In the format ``avro``, every absence counts."""

    def __init__(self, source: str, format_name: str) -> None:
        self._source = source
        self._has_all_fields = format_name == "avro"
        self._partitions = defaultdict[int, _Partition](_Partition)
        self._restored: set[str] = set()
        #: The vanished paths, which the newest events of some partition lack. Any thread may read this.
        self.paths: tuple[str, ...] = ()

    def restore(self, paths: Iterable[str], checked_paths: Collection[str]) -> None:
        """Start again with the vanished ``paths`` that an earlier copier has stored, if ``checked_paths`` still has them."""
        self._partitions.clear()
        self._restored = {path for path in paths if path in checked_paths}
        self.paths = tuple(sorted(self._restored))

    def note(self, batch: BatchFields | None) -> None:
        """Take the next batch of a partition, and warn."""
        if batch is None:
            return
        known_paths = self.paths
        partition = self._partitions[batch.partition]
        self._note_sample(partition, batch.first)
        partition.vanished -= batch.filled
        self._note_sample(partition, batch.last)
        absences = {path: partition.absences.get(path, 0) + batch.events for path in batch.last.absent - batch.filled}
        partition.absences = absences
        if batch.last.unread:
            partition.vanished |= {path for path, events in absences.items() if events >= LONG_ABSENCE_EVENTS}
        self._restored &= batch.last.absent
        self.paths = tuple(sorted(self._restored.union(*(one.vanished for one in self._partitions.values()))))
        if new_paths := [path for path in self.paths if path not in known_paths]:
            log.warning("%s: %s", describe_vanished(self._source, new_paths), REMEDY)

    def _note_sample(self, partition: _Partition, sample: FieldSample) -> None:
        partition.vanished &= sample.absent
        if self._has_all_fields:
            partition.vanished |= sample.absent
        elif len(partition.unread) < MAX_REMEMBERED_NAMES and not sample.unread <= partition.unread:
            partition.unread |= sample.unread
            if partition.last is not None:
                partition.vanished |= sample.absent - partition.last.absent
        partition.last = sample


def describe_vanished(source: str, paths: Sequence[str]) -> str:
    """Return the warning that a source's newest records lack these paths."""
    fields = f"the field {paths[0]}, which reads" if len(paths) == 1 else f"the fields {', '.join(paths)}, which read"
    return f"the newest records of {source} lack {fields} as null"
