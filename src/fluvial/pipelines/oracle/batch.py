"""What a batch query over the events of one partition returns: no event is late, and of a row's copies the newest counts."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from fluvial.pipelines.oracle.oracle import Record, Row, is_preview, run
from fluvial.pipelines.plan.planned import PlannedPipeline

# Later than any event.
_NEVER_MS = 1 << 60


def batch_rows(
    pipeline: PlannedPipeline, records: Iterable[Record], *, upstream_partitions: int = 0, generation: int = 0
) -> list[Row]:
    """Return a row of each window. Its ``final``, ``source_partition`` and ``source_offset`` have no meaning."""
    never_closing = replace(pipeline, early_ms=0, lateness_ms=_NEVER_MS, idle_timeout_ms=2 * _NEVER_MS)
    events = [record for record in records if record.kind == "event" and not is_preview(record)]
    if upstream_partitions:
        events = list(_newest_copies(events, pipeline.event_time, upstream_partitions, generation))
        upstream_partitions += 1
    return run(
        never_closing, events, upstream_partitions=upstream_partitions, generation=generation, exhausted=True
    ).rows


def _newest_copies(
    records: Sequence[Record], event_time: str, extra_partition: int, generation: int
) -> Iterator[Record]:
    """Yield the copies that no correction replaces, and each newest correction once, as a copy from an extra partition."""
    events = [(r, r.event) for r in records if r.event and r.event.get("upstream_generation", generation) == generation]
    newest: dict[tuple[int, int], int] = {}
    for _, event in events:
        if (version := event.get("upstream_version")) is not None:
            row = event["upstream_row"], event[event_time]
            newest[row] = max(version, newest[row]) if row in newest else version
    seen = set()
    for record, event in events:
        row = event.get("upstream_row", 0), event[event_time]
        if row not in newest:
            yield record
        elif event["upstream_version"] == newest[row] and (item := (row, event["upstream_index"])) not in seen:
            seen.add(item)
            origin = {"upstream_version": None, "upstream_partition": extra_partition, "upstream_offset": record.offset}
            if event["upstream_index"] >= 0:  # otherwise it only retracts the row
                yield replace(record, event={**event, **origin})
