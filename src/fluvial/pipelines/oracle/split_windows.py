"""Windows with events in several partitions, and the rows that a replay across partitions must have written."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from fluvial.operations.audit.options import WindowStarts
from fluvial.pipelines.declare.windows import Session
from fluvial.pipelines.oracle.oracle import Row
from fluvial.pipelines.oracle.recompute import Member, Recompute, Values
from fluvial.pipelines.plan.planned import PlannedPipeline

# The source partition of rows that combine all partitions.
ALL_PARTITIONS = -1


@dataclass(frozen=True, slots=True)
class WindowPart:
    """The events that one partition has of a window: its bounds (epoch ms), and the offset of the newest event."""

    partition: int
    start: int
    end: int
    last_offset: int


@dataclass(frozen=True, slots=True)
class CombiningReplay:
    """A replay across partitions: its windows, and the offset before which it read each partition (none: unknown)."""

    span: WindowStarts
    ends: Mapping[int, int]

    def includes(self, parts: Iterable[WindowPart]) -> bool:
        """Return whether it has read all events of a window."""
        return all(
            part.start in self.span and (not self.ends or part.last_offset < self.ends.get(part.partition, 0))
            for part in parts
        )


def find_split_windows(
    pipeline: PlannedPipeline, recomputed: Iterable[Recompute]
) -> dict[tuple[Values, int], set[WindowPart]]:
    """Return the parts of each window that has events in several partitions, by key and start.

    Sessions are parts of one if they touch. Each of them is listed under its own start.
    """
    owners: dict[Values, list[Recompute]] = defaultdict(list)
    for partition in recomputed:
        for values in {**partition.keys, **partition.finals}:  # a forgotten key only has its final rows
            owners[values].append(partition)
    split: dict[tuple[Values, int], set[WindowPart]] = {}
    for values, partitions in owners.items():
        if len(partitions) == 1:
            continue
        parts = [
            WindowPart(partition.partition, *window)
            for partition in partitions
            for window in partition.windows_of(values)
        ]
        for group in _group_parts(pipeline, parts):
            if len({part.partition for part in group}) > 1:
                split |= {(values, part.start): group for part in group}
    return split


def _group_parts(pipeline: PlannedPipeline, parts: Iterable[WindowPart]) -> Iterator[set[WindowPart]]:
    """Yield the parts of one key that would be one window if all events were in one partition."""
    group: set[WindowPart] = set()
    reach = 0
    for part in sorted(parts, key=lambda part: part.start):
        if group and part.start > reach:
            yield group
            group = set()
        own_reach = part.end if isinstance(pipeline.window, Session) else part.start
        reach = max(reach, own_reach) if group else own_reach
        group.add(part)
    if group:
        yield group


def combined_row(
    partitions: Mapping[int, Recompute], values: Values, start: int, ends: Mapping[int, int]
) -> Row | None:
    """Return the row of a window's events before ``ends``, in the order of partition and offset; None if it has none."""
    members: list[Member] = []
    first_offset = 0
    owner: Recompute | None = None  # a partition that knows the key
    for number, end in sorted(ends.items()):
        if number in partitions:
            own = partitions[number].members_of(values, start, before=end)
            members += [(first_offset + offset, time, event, identity) for offset, time, event, identity in own]
            if own and owner is None:
                owner = partitions[number]
        first_offset += end
    row = None if owner is None else owner.row_of(values, start, members, offset=first_offset)
    if row is None:
        return None
    return row | {"source_partition": ALL_PARTITIONS, "source_offset": max(ends.values()) - 1}
