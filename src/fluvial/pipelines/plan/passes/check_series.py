"""Check that keys and filters give an ordered aggregate whole series of readings.

Such an aggregate connects each reading with the previous one of its key that passes its filters. A field such as a metric
separates series. One such as a tariff cuts a series into parts, and the aggregate would bridge the readings between them.

Input:  key=("meter", "tariff"), aggregates={"used": Increase("total")}
Output: the notice "used gets its readings by tariff. …"
"""

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.avro.fields import RecordSchema, field_kind, field_type
from fluvial.pipelines.aggregates import Increase, OrderedAggregate, Surprise, TimeWeightedMean
from fluvial.pipelines.declare.functions import EventFunction
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.row_schemas import selected_schema
from fluvial.stream_apps.declare.external import METRIC, UNIT
from fluvial.stream_apps.declare.topics import READINGS, Topic

_GUIDE = "docs/reference/pipelines.md#tariffs-and-shifts"
_DTYPES: dict[str, type] = {"text": np.str_, "number": np.float64}


def check_series(graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Add notices about series that a pipeline may divide or mix."""
    pipeline = draft.pipeline
    graph.add_notices([pipeline.name], _describe_divisions(pipeline, graph.schemas[pipeline.source], draft.source))
    record_key = draft.source.key if isinstance(draft.source, Topic) else None
    if record_key is not None and record_key not in pipeline.key and (ordered := pipeline.named_aggregates.ordered()):
        notice = (
            f"pipeline {pipeline.name}: {ordered[0]} treats all events of a key as one series of readings, but the key "
            f"lacks {record_key}. If it covers several devices, compute {ordered[0]} for each, and combine them in a rollup"
        )
        graph.add_notices([pipeline.name], [notice])


def _describe_divisions(
    pipeline: PlannedPipeline, event_schema: RecordSchema, source: Topic | PlannedPipeline | None
) -> Iterator[str]:
    """Yield a warning for each field that may cut a series into parts. ``source`` is None for a declared `Rekey`.

    None is refused: only the data show whether it does, and a declaration such as a fixed meter with its building is right.
    """
    changing = {name: f"comes from lookup {lookup.name}" for lookup in pipeline.join for name in lookup.fields}
    times = (pipeline.event_time, "window_end") if isinstance(source, PlannedPipeline) else (pipeline.event_time,)
    changing |= dict.fromkeys(times, "is the event's time")
    for name, aggregate in pipeline.named_aggregates.items():
        if not isinstance(aggregate, OrderedAggregate):
            continue
        schema = selected_schema(pipeline, event_schema)
        series_fields = set(aggregate.series_fields)
        for field in aggregate.series_fields:
            field_type(schema, field, f"{pipeline.name}: series_fields of {name}")
        harmless = _identifying_fields(pipeline, source) - changing.keys()
        what = f"pipeline {pipeline.name}: {name}"
        if isinstance(aggregate, Increase):
            harmless.add(aggregate.field)  # a meter's total also counts what happened during a reading that is left out
            for field in sorted(_find_origins(pipeline, schema, {aggregate.field}, series_fields) & changing.keys()):
                yield (
                    f"{what} is the increase of a value that depends on {field}, so a change of {field} counts as "
                    f"consumption. To correct that, {_describe_remedy(aggregate, field)}"
                )
        selecting = {*pipeline.key, *find_inputs(pipeline.where, schema), *find_inputs(aggregate.where, schema)}
        for field in sorted(_find_origins(pipeline, schema, selecting, series_fields) - harmless):
            problem = f"{what} gets its readings by {field}"
            effect = f"Where that changes within one series, {type(aggregate).__name__} {_describe_effect(aggregate)}"
            if field in changing:
                problem += f", which {changing[field]}"
            yield f"{problem}. {effect}. To correct that, {_describe_remedy(aggregate, field)}"


def _identifying_fields(pipeline: PlannedPipeline, source: Topic | PlannedPipeline | None) -> set[str]:
    """Return the fields that are known to name a series."""
    if isinstance(source, PlannedPipeline):
        return set(source.key) - set(source.fields_after_join)
    if source is None or source.key is None:
        return {METRIC, UNIT, *pipeline.key}
    site = ("site",) if source.event == READINGS.event else ()
    return {METRIC, UNIT, *site, *source.identity_scope, *source.identity_choices}


def _describe_effect(aggregate: OrderedAggregate) -> str:
    if isinstance(aggregate, Increase):
        return "also counts what was used during the readings that it skips"
    if isinstance(aggregate, TimeWeightedMean):
        return "holds a value throughout the readings that it skips"
    if isinstance(aggregate, Surprise):
        return "takes the periods that it skips for 0"
    return "connects readings that are not neighbours"


def _describe_remedy(aggregate: OrderedAggregate, field: str) -> str:
    if isinstance(aggregate, TimeWeightedMean):
        remedy = "keep all readings, and average computed fields that are 0 in the others"
    else:
        total = " with Sum" if isinstance(aggregate, Increase) else ""
        remedy = f"compute it without {field} in short windows, and group or filter these rows in a rollup{total}"
    return f'{remedy} ({_GUIDE}); if {field} never interrupts a series, give the aggregate series_fields="{field}"'


def _find_origins(
    pipeline: PlannedPipeline, schema: RecordSchema, names: set[str], series_fields: Collection[str]
) -> set[str]:
    """Return fields with the inputs of the computed ones in their place, and without the ``series_fields``."""
    for computed in reversed(pipeline.computed):
        if computed.name in names and computed.name not in series_fields:
            names = (names - {computed.name}) | find_inputs(computed.function, schema)
    return names.difference(series_fields)


def find_inputs(function: EventFunction | None, schema: RecordSchema) -> set[str]:
    """Return the fields that a function reads. It gets whole columns, so it reads them even if there are no events."""
    if function is None:
        return set()
    events = _NoEvents(schema)
    # Workers and `fluvial explain` report a function that fails, with its file and line.
    with suppress(Exception):
        digest_of(function)  # first, because a call may change values that belong to its fingerprint
        function(events)
    return events.read_fields


class _NoEvents:
    """`Events` of length 0, which note the fields that are read."""

    def __init__(self, schema: RecordSchema) -> None:
        self.read_fields: set[str] = set()
        self._schema = schema

    def __len__(self) -> int:
        return 0

    def __getitem__(self, name: str) -> NDArray[Any]:
        self.read_fields.update(field["name"] for field in self._schema["fields"] if field["name"] == name)
        kind = field_kind(field_type(self._schema, name, self._schema["name"]))
        return np.zeros(0, _DTYPES.get(kind, np.int64))

    def get(self, name: str, default: Any) -> NDArray[Any]:
        return self[name]

    def is_null(self, name: str) -> NDArray[Any]:
        return np.zeros_like(self[name], np.bool_)
