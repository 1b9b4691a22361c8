"""The horizons that protect the rows of windows whose events are gone."""

from fluvial.base.transport.deployment import Horizon
from fluvial.deployment.changes.reach import Cut
from fluvial.pipelines.plan.planned import PlannedPipeline


def horizon_of(pipeline: PlannedPipeline, cut: Cut, source: PlannedPipeline | None = None) -> Horizon:
    """Return the horizon of a pipeline. ``source`` is the pipeline whose rows it reads; then ``cut`` is about these rows."""
    deleted_until = cut.deleted_until
    skipped_before = cut.deleted_until - pipeline.lateness_ms
    if pipeline.named_aggregates.ordered():  # a window also depends on the key's last event before it
        deleted_until = cut.baselines_until + (source.window.length_ms if source else 0)
        skipped_before = cut.baselines_from
    if pipeline.stream_join is not None:  # a deleted right event may match left events that are this much later
        deleted_until += pipeline.stream_join.before_ms
    if pipeline.window.is_merging:
        deleted_until += pipeline.window.merge_gap_ms
    return Horizon(skipped_before, pipeline.window.next_start(deleted_until + 1))


def cut_of_rows(horizon: Horizon) -> Cut:
    """Return the cut that a horizon makes in a pipeline's rows, for the pipelines that read them."""
    return Cut(horizon.complete_from - 1, horizon.skipped_before, horizon.complete_from - 1)


def widest(first: Horizon | None, second: Horizon | None) -> Horizon | None:
    """Return a horizon that protects the rows of both."""
    if first is None or second is None:
        return first or second
    return Horizon(min(first.skipped_before, second.skipped_before), max(first.complete_from, second.complete_from))
