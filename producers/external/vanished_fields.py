"""Notices that the events of an external topic no longer have a declared field. Changing tables count such rows instead.

Many formats leave out a null. So an absence only counts if it begins together with a new field, or lasts long.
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
    """The declared paths that one event lacks, and the names that it has beside declared ones, but nobody reads."""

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
    """The last sample, all unread names so far, for how many events each path is absent, and those that count."""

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
        #: Those that the newest events of some partition lack. Any thread may read this.
        self.paths: tuple[str, ...] = ()

    def restore(self, paths: Iterable[str], checked_paths: Collection[str]) -> None:
        """Begin anew with what an earlier copier has noticed, as far as its declaration still holds."""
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
    """Return the warning."""
    fields = f"the field {paths[0]}, which reads" if len(paths) == 1 else f"the fields {', '.join(paths)}, which read"
    return f"the newest records of {source} lack {fields} as null"
