"""The previews that count in the early rows of a rollup (R49)."""

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter

from fluvial.pipelines.oracle.oracle import Instant, Oracle, Record, is_preview
from fluvial.pipelines.plan.planned import PlannedPipeline

# After the offsets of all upstream records, so that R47 takes no preview for a repetition.
_AFTER_ALL = 1 << 50


def with_previews(
    pipeline: PlannedPipeline, records: Sequence[Record], *, upstream_partitions: int, generation: int
) -> list[Record]:
    """Return the records of a partition, followed by the previews that count after them, as ordinary copies."""
    if not any(map(is_preview, records)):
        return list(records)
    oracle = Oracle(pipeline, upstream_partitions, 0, generation, 0)
    for record in records:
        oracle.handle(record)
    return append_previews(records, generation=generation, partition_time=oracle.P)


def append_previews(records: Sequence[Record], *, generation: int, partition_time: Instant) -> list[Record]:
    """Do the same for some of a partition's records, given its time P after the last one."""
    if not records:
        return []
    newest: dict[tuple[int, int], tuple[int, Record]] = {}
    final = set()
    for record in records:
        if (event := record.event) is not None and event["upstream_generation"] == generation:
            row = event["upstream_row"], event["window_start"]
            if not is_preview(record):
                final.add(row)
            elif row not in newest or event["upstream_offset"] >= newest[row][0]:
                newest[row] = event["upstream_offset"], record
    previews = [record for row, (_, record) in newest.items() if row not in final and row[1] >= partition_time]
    copies = []
    for offset, record in enumerate(sorted(previews, key=attrgetter("offset")), records[-1].offset + 1):
        origin = {"upstream_version": None, "upstream_offset": _AFTER_ALL + offset}
        copies.append(replace(record, offset=offset, event={**(record.event or {}), **origin}))
    return [*records, *copies]
