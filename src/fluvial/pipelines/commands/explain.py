"""What ``fluvial explain`` shows of pipelines."""

from collections.abc import Sequence
from typing import Any

from fluvial.base.formats.durations import format_duration
from fluvial.base.output.text_tables import aligned_lines
from fluvial.pipelines.plan.planned import PlannedPipeline, as_planned
from fluvial.pipelines.plan.result_table import table_spec
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline


def describe_readers(catalog: Catalog, pipelines: Sequence[PipelineOutline], topic: str) -> list[dict[str, Any]]:
    """See `CommandsFacet`."""
    return [
        _describe_pipeline(catalog, as_planned(p)) | {"readers": describe_readers(catalog, pipelines, p.result_topic)}
        for p in pipelines
        if topic in (p.joined_topics or [p.source if p.rekey is None else p.rekey.source])
    ]


def _describe_pipeline(catalog: Catalog, pipeline: PlannedPipeline) -> dict[str, Any]:
    rekey = pipeline.rekey
    selection = rekey.selection if rekey and rekey.selection else pipeline
    table = table_spec(pipeline, catalog.schema_of(pipeline.result_topic))
    return {
        "pipeline": pipeline.name,
        "stream_join": rekey and rekey.join and {"topic": rekey.source, "description": rekey.join.describe()},
        "left_out": _describe_left_out(pipeline),
        "repartition": rekey and {"topic": rekey.topic, "record_key": list(rekey.key)},
        "explode": selection.explode or (rekey and rekey.explode),
        "lookups": [lookup.describe() for lookup in pipeline.join],
        "is_filtered": selection.where is not None,
        "computed": [computed.name for computed in selection.computed],
        "key": list(pipeline.key),
        "window": pipeline.window.describe(),
        "time": pipeline.time,
        "lateness_ms": pipeline.lateness_ms if pipeline.window.becomes_final else None,
        "previews_ms": rekey.preview_ms if rekey and rekey.row_key is not None and not rekey.join else None,
        "identity": _describe_identity(pipeline),
        "aggregates": list(pipeline.aggregates),
        "merged": [
            name for name, one in pipeline.named_aggregates.items() if any(p.merges_states for p in one.parts())
        ],
        "result_topic": pipeline.result_topic,
        "table": table.name,
        "partition_key": list(table.partition_key),
        "clustering": [name for name, _ in table.clustering],
    }


def _describe_left_out(pipeline: PlannedPipeline) -> list[str]:
    if (join := pipeline.stream_join) is None:
        return []
    earlier = "" if join.before_ms else ", even 1 ms before their left event (see before=)"
    return [
        "further matches: the right_ fields have only the first",
        f"unmatched events of {join.right.topic}{earlier}",
    ]


def _describe_identity(pipeline: PlannedPipeline) -> list[str]:
    if not pipeline.identity:
        return []
    time = [pipeline.event_time] if pipeline.identity_has_time else []
    return list(dict.fromkeys([*pipeline.key, *pipeline.identity_scope, *time, " or ".join(pipeline.identity)]))


def format_readers(readers: list[dict[str, Any]]) -> list[str]:
    """See `CommandsFacet`."""
    lines = []
    for reader in readers:
        is_last = reader is readers[-1]
        lines.append(f"{'└─' if is_last else '├─'} pipeline {reader['pipeline']}")
        inner = [*aligned_lines(_facts(reader)), *format_readers(reader["readers"])]
        lines += [f"{' ' if is_last else '│'}  {line}" for line in inner]
    return lines


def _facts(reader: dict[str, Any]) -> list[tuple[str, str]]:
    repartition, window = reader["repartition"], reader["window"]
    if reader["lateness_ms"] is not None:
        window += f", closed by the {reader['time']}'s time, lateness {format_duration(reader['lateness_ms'])}"
    primary_key = ", ".join([f"({', '.join(reader['partition_key'])})", *reader["clustering"]])
    facts = {
        "joins": reader["stream_join"] and "{description}, in {topic}".format(**reader["stream_join"]),
        "left out": "; ".join(reader["left_out"]),
        "explode": reader["explode"],
        "lookups": ", then ".join(reader["lookups"]),
        "filter": reader["is_filtered"] and "yes",
        "computed": ", ".join(reader["computed"]),
        "previews": _describe_previews(reader["previews_ms"]),
        "repartition": repartition
        and f"{repartition['topic']}, record key {', '.join(repartition['record_key']) or '()'}",
        "key": ", ".join(reader["key"]) or "(), a total",
        "window": window,
        "identity": ", ".join(reader["identity"]) or "none: repeated events count",
        "aggregates": ", ".join(reader["aggregates"]),
        "merges": reader["merged"] and f"{', '.join(reader['merged'])}: these describe the events behind the rows",
        "table": f"{reader['table']}, primary key ({primary_key})",
    }
    return [(name, text) for name, text in facts.items() if text]


def _describe_previews(interval_ms: int | None) -> str:
    if interval_ms is None:
        return ""
    return f"of open windows, within {format_duration(interval_ms)}" if interval_ms else "none, only final rows"
