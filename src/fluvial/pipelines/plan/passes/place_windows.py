"""Place the windows of each pipeline, followed by the steps that read their rows.

Input:  the pipeline "hours" of "readings", with the rollup "days" and the rule "hot"
Output: on "readings", a WindowStep followed by a CopyRowsStep and an AlertStep; on "fluvial.days.repartition", a WindowStep
"""

from collections.abc import Iterator

from fluvial.pipelines.plan.steps import AlertStep, CopyRowsStep, PipelineWorkload, WindowStep
from fluvial.stream_apps.plan.drafts import Placement


def place_windows(workload: PipelineWorkload) -> Iterator[Placement]:
    """Yield a step for each pipeline."""
    rekeys = workload.rekeys
    for pipeline in workload.pipelines:
        copies = [CopyRowsStep(rekey) for rekey in rekeys if rekey.source == pipeline.result_topic]
        rules = [AlertStep(rule) for rule in workload.rules if rule.pipeline == pipeline.name]
        yield Placement(pipeline.source, pipeline.event_time, WindowStep(pipeline, followers=(*copies, *rules)))
