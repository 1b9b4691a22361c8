"""Warns if the key or a filter of a pipeline may cut a series of readings into parts.

`Increase` and its like connect each reading with the previous one of its key that passes its filters. A field such as a metric
separates series. One such as a tariff interrupts a series, and the aggregate would bridge the readings in between. Nothing is
refused, because only the data show which of the two a field is.
"""

from collections.abc import Iterator

from fluvial.stream_apps.declare.external import METRIC, UNIT
from fluvial.stream_apps.declare.pipelines.aggregates import Increase, SeriesAggregate
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
from fluvial.stream_apps.declare.pipelines.translation.events import EventSelection


def describe_series_risks(pipeline: Pipeline, selection: EventSelection, upstream: Pipeline | None) -> Iterator[str]:
    """Yield a warning for each such field, and for a key that may mix the series of several devices."""
    record_key = selection.record_key
    identifying = {METRIC, UNIT, "site", *(upstream.key if upstream else [record_key] if record_key else pipeline.key)}
    identifying.update(selection.events.tiebreakers)
    identifying -= {name for lookup in pipeline.join for name in lookup.fields}
    for name, aggregate in pipeline.named_aggregates.items():
        if not isinstance(aggregate, SeriesAggregate):
            continue
        declared = {aggregate.series_fields} if isinstance(aggregate.series_fields, str) else {*aggregate.series_fields}
        selecting = {*pipeline.key}.union(*(selection.inputs[one] for one in (pipeline.where, aggregate.where) if one))
        for computed in reversed(pipeline.computed):
            if computed.name in selecting - declared:
                selecting = selecting - {computed.name} | selection.inputs[computed.function]
        # A meter's total also counts what happened during a reading that is left out.
        harmless = identifying | declared | ({aggregate.field} if isinstance(aggregate, Increase) else set())
        for field in sorted(selecting - harmless):
            yield (
                f"pipeline {pipeline.name}: {name} gets its readings by {field}. Where that changes within one series, it "
                f"connects readings that are not neighbours. Compute it without {field} in short windows, and group these rows "
                f'in a rollup; if {field} never interrupts a series, give the aggregate series_fields="{field}"'
            )
        if record_key and record_key not in pipeline.key:
            yield (
                f"pipeline {pipeline.name}: {name} treats all events of a key as one series of readings, but the key lacks "
                f"{record_key}. If it covers several devices, compute {name} for each, and combine them in a rollup"
            )
