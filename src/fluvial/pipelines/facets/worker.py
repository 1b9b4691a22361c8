"""What pipelines add to the validation of records."""

from collections.abc import Mapping

from fluvial.pipelines.operators.selection import find_rejected_by_all
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.engine import WorkerFacet
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.validation import Rejection


class PipelineValidation(WorkerFacet):
    """See `WorkerFacet`."""

    def find_rejected_by_all(self, plan: TopicPlan, batch: StageBatch) -> Mapping[int, Rejection]:
        return find_rejected_by_all(plan, batch)


FACET = PipelineValidation()
