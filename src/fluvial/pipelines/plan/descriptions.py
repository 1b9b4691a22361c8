"""Describe a pipeline part by part. Checkpoints store this, so that `fluvial plan` can say what has changed since."""

import dataclasses
from typing import Any

from fluvial.base.formats.durations import format_duration
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.plan.digests import DIGEST

AGGREGATE = "aggregate "


def describe_pipeline(pipeline: PlannedPipeline) -> dict[str, str]:
    """Return a text for each part of a planned pipeline. Functions are represented by their digests."""
    selection = (pipeline.rekey and pipeline.rekey.selection) or pipeline
    parts = {
        DIGEST: declaration_digest(pipeline),
        "source": selection.source,
        "key": f"({', '.join(pipeline.key)})",
        "window": pipeline.window.describe(),
        "time": pipeline.time,
        "event time": pipeline.event_time,
        "lateness": format_duration(pipeline.lateness_ms),
        "identity": f"({', '.join((*pipeline.identity_scope, *pipeline.identity))})",
    }
    parts |= {"source": pipeline.stream_join.describe()} if pipeline.stream_join else {}
    parts |= {"filter": _describe_value(selection.where)} if selection.where else {}
    parts |= {"join": ", then ".join(lookup.describe() for lookup in pipeline.join)} if pipeline.join else {}
    parts |= {"exploded list": selection.explode} if selection.explode else {}
    parts |= {f"field {field.name}": f"{field.type} {_describe_value(field.function)}" for field in selection.computed}
    return parts | {AGGREGATE + name: _describe_value(value) for name, value in selection.named_aggregates.items()}


def declaration_digest(pipeline: PlannedPipeline) -> str:
    """Return a digest of everything that decides the rows of a planned pipeline, including how its input is copied."""
    return digest_of((pipeline, pipeline.rekey))


def _describe_value(value: Any) -> str:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        arguments = [
            ("" if field.name == "field" else f"{field.name}=") + _describe_value(getattr(value, field.name))
            for field in dataclasses.fields(value)
            if field.repr and getattr(value, field.name) != field.default
        ]
        return f"{type(value).__name__}({', '.join(arguments)})"
    return f"function {digest_of(value)[:8]}" if callable(value) else repr(value)
