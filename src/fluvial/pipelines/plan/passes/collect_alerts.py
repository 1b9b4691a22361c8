"""Find the alert rules, and check them against the rows of their pipelines.

Input:  AlertRule("hot", "sensor_minute", Threshold(above=30), "mean")
Output: graph.alerts["hot"], if sensor_minute has final rows with a numeric column mean
"""

from fluvial.errors import PipelineError
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.plan.checks import check_readable
from fluvial.pipelines.plan.drafts import PipelineGraphDraft

# The Avro types of the columns that rules can read.
_NUMBERS = ("long", "double", ["null", "int"], ["null", "long"], ["null", "double"])


def collect_alerts(graph: PipelineGraphDraft) -> None:
    """Fill ``alerts``. Each rule needs a name of its own."""
    pipelines = {pipeline.name: pipeline for pipeline in graph.pipelines}
    for rule in (rule for declaration in graph.declarations for rule in declaration.alerts):
        assert isinstance(rule, AlertRule)
        if rule.name in graph.alerts or (rule.name in graph.views and graph.views[rule.name].declared.alert):
            raise PipelineError(f"two alert rules are named {rule.name!r}", hint="rename one")
        graph.alerts[rule.name] = rule
        if rule.pipeline in graph.views:
            raise PipelineError(
                f"alert rule {rule.name!r}: {rule.pipeline} is a view",
                hint="select the rows in a view WITH (alert = true) instead",
            )
        if rule.pipeline not in pipelines:
            raise PipelineError(
                f"alert rule {rule.name!r}: unknown pipeline {rule.pipeline!r}",
                hint=f"declared pipelines: {', '.join(sorted(pipelines))}",
            )
        pipeline = pipelines[rule.pipeline]
        schema = graph.schemas[pipeline.result_topic]
        for field, _ in rule.where:
            if field not in pipeline.key:
                raise PipelineError(
                    f"alert rule {rule.name!r}: {field!r} is not a key field of {rule.pipeline}",
                    hint=f"its key fields: {', '.join(pipeline.key)}",
                )
        numbers = [f["name"] for f in schema["fields"] if f["type"] in _NUMBERS and f["name"] != "source_offset"]
        if rule.column and rule.column not in numbers:
            raise PipelineError(
                f"alert rule {rule.name!r}: {rule.pipeline} has no numeric column {rule.column!r}",
                hint=f"its numeric columns: {', '.join(numbers)}",
            )
        if rule.column:
            check_readable(pipeline, f"alert rule {rule.name!r}")
