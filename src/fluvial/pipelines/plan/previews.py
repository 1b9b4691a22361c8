"""Which rollups include the open windows of their source in their early rows, and how soon (R49)."""

from fluvial.pipelines.plan.planned import PlannedPipeline


def preview_interval(rollup: PlannedPipeline, source: PlannedPipeline) -> int:
    """Return within how many milliseconds an event is in the early rows of a rollup; 0 if only final rows reach it.

    A preview must be followed by a final row in the same window of the same key. Otherwise, its row would stay for ever.
    """
    is_selected_by_key = rollup.where is None and rollup.explode is None and set(rollup.key) <= set(source.key)
    source_keeps_rows = not source.join and (not source.reads_rows or previews_in(source) > 0)
    gets_all_rows = not rollup.join and not rollup.identity and (rollup.is_repaired or not source.is_repaired)
    have_early_rows = all(p.window.is_aligned and p.early_ms for p in (rollup, source))
    if not (is_selected_by_key and source_keeps_rows and gets_all_rows and have_early_rows):
        return 0
    return int(max(rollup.early_ms, source.early_ms, previews_in(source)))


def previews_in(pipeline: PlannedPipeline) -> int:
    """Return the `preview_interval` of a planned pipeline; 0 if it is no rollup."""
    return pipeline.rekey.preview_ms if pipeline.rekey is not None else 0
