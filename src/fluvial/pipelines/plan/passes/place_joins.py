"""Place the steps of the joins of two streams.

Input:  the pipeline "paid", which reads the join of "orders" and "payments"
Output: a JoinStep on "fluvial.paid.join", and a JoinInputStep on each of "orders" and "payments"
"""

from collections.abc import Iterator

from fluvial.pipelines.plan.steps import JoinInputStep, JoinStep, PipelineWorkload
from fluvial.stream_apps.plan.drafts import Placement


def place_joins(workload: PipelineWorkload) -> Iterator[Placement]:
    """Yield three steps for each join. The left side comes before the right one, as in `TopicPlan.upstream_topics`."""
    for pipeline in workload.pipelines:
        rekey = pipeline.rekey
        if rekey is not None and rekey.join is not None:
            yield Placement(rekey.source, rekey.event_time, JoinStep(rekey, pipeline))
            for side in (rekey.join.left, rekey.join.right):
                yield Placement(side.topic, side.event_time, JoinInputStep(rekey.join_input, rekey))
