"""Follow one component of the checkpoints of a topic, outside a worker. Each record of the checkpoint topic is read once.

`fluvial plan` and the readers of stored tables use this to get a table's state. A "place" is a `StateId`: a partition of the
table's topic in one generation.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.index import ReadTopic, RecordsByKey
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.reading import StoredCheckpoints, StoredManifest, group_by_place, read_snapshots
from fluvial.stream_apps.checkpoints.segments import SegmentStore

# Only a later manifest says to which component a chunk belongs. Beyond this many buffered bytes, the values of chunks are
# dropped, and the needed ones are read again.
MAX_BUFFERED_BYTES = 64 << 20
# The manifests to keep for each source partition: two of the worker that owns it, and two of a previous owner.
MAX_MANIFESTS = 4


class StoredComponent(NamedTuple):
    """A checkpoint without its other components. ``offset`` is that of its manifest in the checkpoint topic."""

    place: StateId
    listed: StoredManifest
    offset: int

    @property
    def values(self) -> Mapping[str, Any]:
        """The plain values of the component."""
        components: Mapping[str, Mapping[str, Any]] = self.listed.manifest.values["components"]
        [values] = components.values()
        return values

    @property
    def progress(self) -> tuple[int, int, int]:
        """A sort key by which the newest checkpoint of a partition is the greatest."""
        return self.values["generation"], self.values["next_offset"], self.offset


@dataclass(slots=True)
class _Partition:
    """What is known of a partition of the checkpoint topic. ``components`` are by source partition, the newest first."""

    records: RecordsByKey = field(default_factory=dict)
    next_offset: int = 0
    components: dict[int, list[StoredComponent]] = field(default_factory=dict)


class ComponentFollower:
    """Keeps the newest checkpoints of one component. Its methods block, are not thread-safe, and raise `CheckpointError`."""

    def __init__(
        self, read: ReadTopic, segments: SegmentStore, name: str, topics: Sequence[str], generation: int
    ) -> None:
        """``topics`` and ``generation`` are those of the states that may have the component ``name``."""
        self._read = read
        self._segments = segments
        self._name = name
        self._prefixes = tuple(f"{topic}|".encode() for topic in topics)
        self._generation = generation
        self._partitions: dict[int, _Partition] = {}

    def poll(self, end_offsets: Mapping[int, int], check: Callable[[], None]) -> dict[int, list[StoredComponent]]:
        """Read partitions of the checkpoint topic. Return the checkpoints of each source partition, the newest first.

        ``end_offsets`` has the end of each partition to read. ``check`` is called for each record, and may raise to stop the
        read.
        """
        partitions = {number: self._partitions.pop(number, _Partition()) for number in end_offsets}
        outdated = {number: one for number, one in partitions.items() if one.next_offset < end_offsets[number]}
        self._read_news(outdated, check)
        # A third writer may use chunks that were dropped with its earlier manifests.
        incomplete = {number: _Partition() for number, one in outdated.items() if not self._keep_newest(one)}
        self._read_news(incomplete, check)
        for partition in incomplete.values():
            self._keep_newest(partition)
        partitions |= incomplete
        self._partitions |= partitions
        return {source: stored for one in partitions.values() for source, stored in one.components.items()}

    def load(self, number: int, candidates: Iterable[StoredComponent]) -> dict[str, Any]:
        """Return the state in the first undamaged candidate. ``number`` is their partition of the checkpoint topic."""
        records = self._partitions[number].records
        for place, listed, _ in candidates:
            offsets = {key: records[key].offset for key in listed.keys(place)}
            if dropped := {offset for key, offset in offsets.items() if not records[key].value}:
                again = self._read({number: (min(dropped), max(dropped))})
                records.update((record.key, record) for record in again if record.offset in dropped)
            offsets = {key: records[key].offset for key in listed.list_records(place)}
            stored = {place: StoredCheckpoints(place, offsets, {listed.key: listed})}
            if loaded := read_snapshots(lambda _: iter(records.values()), {place: number}, stored, self._segments):
                return loaded[place].snapshot
        del self._partitions[number]
        raise CheckpointError(
            f"the checkpoints of {self._name} in partition {number} are damaged, or were replaced while they were read",
            hint="try again; the log names what is damaged",
        )

    def _read_news(self, partitions: Mapping[int, _Partition], check: Callable[[], None]) -> None:
        buffered_bytes = 0
        for record in self._read({number: (one.next_offset, None) for number, one in partitions.items()}):
            check()
            partition = partitions[record.partition]
            partition.next_offset = record.offset + 1
            if not record.key.startswith(self._prefixes):
                continue
            if replaced := partition.records.pop(record.key, None):
                buffered_bytes -= len(replaced.value or b"")
            if record.value is not None:
                value = b"" if buffered_bytes > MAX_BUFFERED_BYTES and record.is_chunk else record.value
                partition.records[record.key] = record._replace(value=value)
                buffered_bytes += len(value)

    def _keep_newest(self, partition: _Partition) -> bool:
        """Drop the records that neither the newest checkpoints nor the next need. Return whether the newest are complete."""
        needed_keys: set[bytes] = set()
        by_source: dict[int, list[StoredComponent]] = {}
        for stored in group_by_place(partition.records.values()):
            if stored.place.generation != self._generation:
                continue
            last_manifest = max((stored.keys[key] for key in stored.manifests), default=-1)
            needed_keys |= {key for key, offset in stored.keys.items() if offset > last_manifest}
            for key, listed in stored.manifests.items():
                if self._name in listed.manifest.arrays:
                    component = StoredComponent(stored.place, select_component(listed, self._name), stored.keys[key])
                    by_source.setdefault(stored.place.partition, []).append(component)
        is_complete = True
        partition.components = {}
        for source, components in by_source.items():
            components.sort(key=lambda component: component.progress, reverse=True)
            complete = [one for one in components if one.listed.list_records(one.place) <= partition.records.keys()]
            is_complete &= complete[:1] == components[:1]
            partition.components[source] = complete[:MAX_MANIFESTS]
            for place, listed, _ in partition.components[source]:
                needed_keys |= listed.list_records(place)
        partition.records = {key: record for key, record in partition.records.items() if key in needed_keys}
        return is_complete


def select_component(listed: StoredManifest, name: str) -> StoredManifest:
    """Return a manifest without its other components."""
    manifest = listed.manifest
    values = {**manifest.values, "components": {name: manifest.values["components"][name]}}
    return replace(listed, manifest=replace(manifest, values=values, arrays={name: manifest.arrays[name]}))
