"""Place the steps that copy events to a topic with another key.

Input:  the pipeline "sites", which is repartitioned from "readings"
Output: on "readings", a CopyEventsStep to "fluvial.sites.repartition"
"""

from collections.abc import Iterator

from fluvial.pipelines.plan.steps import CopyEventsStep, PipelineWorkload
from fluvial.stream_apps.plan.drafts import Placement


def place_copies(workload: PipelineWorkload) -> Iterator[Placement]:
    """Yield a step for each rekeyed topic, unless windows or a join write it."""
    result_topics = {pipeline.result_topic for pipeline in workload.pipelines}
    for rekey in workload.rekeys:
        if rekey.join is None and rekey.source not in result_topics:
            yield Placement(rekey.source, rekey.event_time, CopyEventsStep(rekey))
