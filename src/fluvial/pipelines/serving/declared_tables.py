"""Describes the tables of pipelines for the API: windows, aggregates and rollups."""

from collections.abc import Collection, Iterator, Sequence

from fluvial.base.formats.durations import DAY_MS
from fluvial.pipelines.aggregates import (
    Aggregate,
    Count,
    Distinct,
    First,
    Increase,
    Last,
    Max,
    MaxBy,
    Mean,
    Min,
    MinBy,
    Quantile,
    Sum,
    TimeWeightedMean,
    Top,
)
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.serving.api.declared_tables import DeclaredColumn, DeclaredTable, Role, WindowKind
from fluvial.stream_apps.plan.lineage import lineage

_ROLES: Sequence[tuple[tuple[type[Aggregate], ...], Role]] = (
    ((Count, Distinct), "count"),
    ((Sum, Increase), "amount"),
    ((Mean, TimeWeightedMean), "mean"),
    ((MaxBy, MinBy, Quantile, First, Last), "value"),
    ((Min,), "least"),
    ((Max,), "greatest"),
    ((Top,), "ranking"),
)


def describe_declared_tables(
    pipelines: Sequence[PlannedPipeline], device_tables: Collection[str]
) -> list[DeclaredTable]:
    """Return the tables of planned pipelines, in their order."""
    families = _rollup_families(pipelines)
    return [
        DeclaredTable(
            name=pipeline.name,
            window=_window_kind(pipeline),
            window_text=pipeline.window.describe(),
            step_ms=pipeline.window.step_ms if pipeline.window.is_aligned else None,
            zone=pipeline.window.time_zone,
            retention_ms=pipeline.table.retention_days * DAY_MS or None,
            fields=list(pipeline.key),
            parts=list(pipeline.table.clustering),
            columns=list(_describe_columns(pipeline, pipelines)),
            rollups=[member.name for member in families.get(pipeline.name, ())],
            latest=next((other.name for other in pipelines if _has_latest_of(other, pipeline, pipelines)), None),
            has_devices=pipeline.name in device_tables,
        )
        for pipeline in pipelines
    ]


def _window_kind(pipeline: PlannedPipeline) -> WindowKind:
    window = pipeline.window
    if window.is_aligned:
        return "tiling" if window.is_tiled else "overlapping"
    return "session" if window.is_merging else "latest"


def _describe_columns(pipeline: PlannedPipeline, pipelines: Sequence[PlannedPipeline]) -> Iterator[DeclaredColumn]:
    for name, aggregate in pipeline.named_aggregates.items():
        role = next((role for kinds, role in _ROLES if isinstance(aggregate, kinds)), "other")
        if isinstance(pipeline.aggregates, tuple) and name in (
            "first",
            "last",
        ):  # the short form has classes of its own
            role = "value"
        is_ranking = role == "ranking"
        yield DeclaredColumn(
            name=name,
            role=role,
            field=aggregate.field,
            is_filtered=aggregate.where is not None,
            values=aggregate.column_names(name)[1] if is_ranking else None,
            items_table=_items_table(pipeline, aggregate.field, pipelines) if is_ranking else None,
        )


def _items_table(ranking: PlannedPipeline, field: str, pipelines: Sequence[PlannedPipeline]) -> str | None:
    """Return a table with a series for each item: the first one upstream, or else one of the same events."""
    siblings = [other for other in pipelines if _input_of(other) == _input_of(ranking)]
    candidates = [*lineage(ranking, pipelines), *siblings]
    return next((other.name for other in candidates if {*other.table.partition_key} == {*ranking.key, field}), None)


def _rollup_families(pipelines: Sequence[PlannedPipeline]) -> dict[str, list[PlannedPipeline]]:
    """Return for each pipeline with tiling windows those that can take its place in a chart, finest first."""
    families: list[list[PlannedPipeline]] = []
    for pipeline in sorted((p for p in pipelines if _window_kind(p) == "tiling"), key=lambda p: p.window.step_ms):
        for family in families:
            is_coarser = pipeline.window.step_ms > family[-1].window.step_ms
            if is_coarser and any(_continues(member, pipeline) for member in family):
                family.append(pipeline)
                break
        else:
            families.append([pipeline])
    return {member.name: family for family in families for member in family}


def _continues(fine: PlannedPipeline, coarse: PlannedPipeline) -> bool:
    """Return whether two pipelines have the same series, and their columns of the same name mean the same."""
    ours, theirs = _selection_of(fine).named_aggregates, _selection_of(coarse).named_aggregates
    shared = ours.keys() & theirs.keys()
    if not shared or _series_of(fine) != _series_of(coarse):
        return False
    if _input_of(fine) == _input_of(coarse):
        return _digest_selection(fine) == _digest_selection(coarse) and all(
            digest_of(ours[name]) == digest_of(theirs[name]) for name in shared
        )
    return (
        _input_of(coarse) == fine.result_topic
        and _selection_of(coarse).where is None
        and all(_combines(theirs[name], name, ours[name]) for name in shared)
    )


def _combines(rollup: Aggregate, column: str, aggregate: Aggregate) -> bool:
    """Return whether a rollup computes for its larger windows what an aggregate computes for the smaller ones."""
    adds_up = isinstance(rollup, Sum) and isinstance(aggregate, Count | Sum | Increase)
    is_same_kind = type(rollup) is type(aggregate) and not isinstance(rollup, Count | Increase)
    return rollup.field == column and rollup.where is None and (adds_up or is_same_kind)


def _has_latest_of(latest: PlannedPipeline, pipeline: PlannedPipeline, pipelines: Sequence[PlannedPipeline]) -> bool:
    return (
        pipeline.window.has_time_bucket
        and latest.window.keeps_only_newest
        and _series_of(latest) == _series_of(pipeline)
        and _input_of(lineage(latest, pipelines)[0]) == _input_of(lineage(pipeline, pipelines)[0])
    )


def _series_of(pipeline: PlannedPipeline) -> tuple[tuple[str, ...], tuple[str, ...]]:
    return tuple(pipeline.table.partition_key), tuple(pipeline.table.clustering)


def _selection_of(pipeline: PlannedPipeline) -> PlannedPipeline:
    """Return a pipeline as it was before the planner moved its filters to a repartition."""
    return (pipeline.rekey and pipeline.rekey.selection) or pipeline


def _digest_selection(pipeline: PlannedPipeline) -> str:
    selection = _selection_of(pipeline)
    return digest_of((selection.where, selection.computed, selection.explode, selection.join))


def _input_of(pipeline: PlannedPipeline) -> str:
    """Return the topic that a pipeline is declared to read, apart from repartitions by the planner."""
    return _selection_of(pipeline).source
