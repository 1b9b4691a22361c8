"""Derive the schema of a pipeline's rows, and check that its table can hold them.

Input:  key="site", aggregates={"n": Count()}, table="sites"
Output: graph.schemas["fluvial.sites"] has the fields site, window_start, window_end, n, duplicates, final, …
"""

import re
from dataclasses import replace

from fluvial.base.formats.avro.fields import RecordSchema
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates import Count, Max, Mean, Min, StdDev, Sum
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.row_schemas import result_schema
from fluvial.stream_apps.declare.defaults import is_default
from fluvial.stream_apps.plan.checks import find_repeated

# Valid as the name of a Cassandra table, of an Avro record and in that of a topic.
_TABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,47}")
_OWN_TABLES = frozenset({"alerts", "replays", "schema_migrations", "series", "series_catalogue", "store_marks"})


def derive_rows(graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Add the schema of the result topic, and give the table the default retention unless it declares one."""
    pipeline = draft.pipeline
    row_schema = result_schema(pipeline, graph.schemas[pipeline.source])
    _check_table(pipeline, row_schema)
    graph.schemas[pipeline.result_topic] = row_schema
    graph.add_notices([pipeline.name], _describe_apparent_totals(pipeline))
    if graph.retention_days and is_default(pipeline.table.retention_days):
        draft.pipeline = replace(pipeline, table=replace(pipeline.table, retention_days=graph.retention_days))


def _check_table(pipeline: PlannedPipeline, row_schema: RecordSchema) -> None:
    """Check that a table has exactly one row per key and window."""
    table = pipeline.table
    where = f"pipeline {pipeline.name}"
    if not _TABLE_NAME.fullmatch(table.name):
        raise PipelineError(
            f"{table.name!r} is not a valid table name",
            hint="use up to 48 letters, digits and underscores, and no digit first",
        )
    if table.name in _OWN_TABLES:
        raise PipelineError(f"{where}: fluvial has a table of this name itself", hint="choose another name")
    if repeated := find_repeated([*(field["name"] for field in row_schema["fields"]), *filter(None, [table.bucket])]):
        raise PipelineError(
            f"{where}: its table would have two columns {repeated}",
            hint="use another name; a Computed field can copy a key field",
        )
    primary_key = [*table.partition_key, *table.clustering]
    if missing := [name for name in pipeline.key if name not in primary_key]:
        raise PipelineError(
            f"{where}: the table's primary key lacks {', '.join(missing)}, so rows would overwrite each other",
            hint=f'add it to partition_key or clustering, or declare table="{table.name}"',
        )
    # The end of other windows moves, like an aggregate: each value would become a row of its own.
    constant = {*pipeline.key, *(("window_end",) if pipeline.window.is_aligned else ())}
    if extra := [name for name in primary_key if name not in constant] or find_repeated(primary_key).split():
        raise PipelineError(
            f"{where}: {extra[0]} is in the table's primary key, which must have each field of the pipeline's key once",
            hint=f'remove it, or declare table="{table.name}"',
        )


def _describe_apparent_totals(pipeline: PlannedPipeline) -> list[str]:
    """Return a notice if columns of `Latest` look as if they covered all events of a key."""
    names = [
        name
        for name, aggregate in pipeline.named_aggregates.items()
        if isinstance(aggregate, Count | Max | Mean | Min | StdDev | Sum)
    ]
    if not pipeline.window.keeps_only_newest or not names:
        return []
    notice = (
        f"pipeline {pipeline.name}: with Latest(), only the newest event of a key counts in {', '.join(names)}. Use Last "
        "for its fields; for a total over all time, write a view: docs/views.md"
    )
    return [notice]
